package edgehttp_test

import (
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/edgehttp"
	"github.com/tkcoord/tkcoord/edge/internal/exampletest"
)

// By default, the middleware limits each client address and sets the RateLimit headers.
func ExampleNew() {
	cluster := exampletest.NewCluster(`
version: 2
policies:
  login: {strategy: fixedWindow, limit: 2, period: 24h}
`)
	defer cluster.Close()

	limit, err := edgehttp.New(cluster.NewEdge().Limiter("login"), edgehttp.DefaultOptions())
	if err != nil {
		log.Fatal(err)
	}
	handler := limit(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, "welcome") }))

	for range 3 {
		response := httptest.NewRecorder()
		handler.ServeHTTP(response, httptest.NewRequest(http.MethodPost, "/login", nil))
		fmt.Println(response.Code, "remaining:", response.Header().Get("RateLimit-Remaining"))
	}
	// Output:
	// 200 remaining: 1
	// 200 remaining: 0
	// 429 remaining: 0
}

// Admit also limits the number of requests in flight, and releases the slot when the handler returns.
func ExampleAdmit() {
	cluster := exampletest.NewCluster(`
version: 2
policies:
  workers: {concurrency: {limit: 8, heartbeat: 5s}}
  api: {strategy: fixedWindow, limit: 100, period: 24h}
`)
	defer cluster.Close()

	e := cluster.NewEdge()
	workers, err := e.ConcurrencyLimiter("workers", edge.ConcurrencyOptions{})
	if err != nil {
		log.Fatal(err)
	}
	admit, err := edgehttp.Admit(edge.Axes{Concurrency: workers, Rate: e.Limiter("api")}, edgehttp.DefaultAdmitOptions())
	if err != nil {
		log.Fatal(err)
	}
	handler := admit(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
		fmt.Println("in flight in the handler:", workers.Stats().InUse)
	}))

	handler.ServeHTTP(httptest.NewRecorder(), httptest.NewRequest(http.MethodGet, "/", nil))
	fmt.Println("in flight afterwards:", workers.Stats().InUse)
	// Output:
	// in flight in the handler: 1
	// in flight afterwards: 0
}

// Reserve sets an estimate aside before the handler runs, and settles with the cost that the handler reports.
func ExampleReserve() {
	cluster := exampletest.NewCluster(`
version: 2
policies:
  tokens: {limit: 10000, period: month, overdraft: true}
`)
	defer cluster.Close()

	o := edgehttp.DefaultReserveOptions()
	o.Cost = func(*http.Request) int64 { return 4000 }
	reserve, err := edgehttp.Reserve(cluster.NewEdge().Limiter("tokens"), o)
	if err != nil {
		log.Fatal(err)
	}
	handler := reserve(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { edge.ReportCost(r.Context(), 1250) }))

	for range 2 {
		response := httptest.NewRecorder()
		handler.ServeHTTP(response, httptest.NewRequest(http.MethodPost, "/chat", nil))
		fmt.Println(response.Code, "remaining:", response.Header().Get("RateLimit-Remaining"))
	}
	// Output:
	// 200 remaining: 6000
	// 200 remaining: 4750
}
