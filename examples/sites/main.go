// Sites is an HTTP server whose instances at all sites share a budget, a fair share and a concurrency limit. The policies are in
// global.yaml, and docs/operators/three-sites.md sets up the sites.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"net/http"
	"os"
	"os/signal"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/edgehttp"
	"github.com/tkcoord/tkcoord/edge/tenant"
)

func main() {
	address := flag.String("listen", "127.0.0.1:8080", "address of the HTTP server")
	flag.Parse()
	if err := run(*address); err != nil {
		log.Fatal(err)
	}
}

func run(address string) error {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	cfg, err := edge.ConfigFromEnv() // TKCOORD_ADDR lists the nodes of this site's region.
	if err != nil {
		return err
	}
	e, err := edge.Open(ctx, cfg)
	if err != nil {
		return err
	}
	defer e.Close() // returns the unspent credits and the concurrency share to the region

	handler, err := newHandler(e)
	if err != nil {
		return err
	}
	server := &http.Server{Addr: address, Handler: handler, ReadHeaderTimeout: 10 * time.Second}
	defer server.Close()
	failed := make(chan error, 1)
	go func() { failed <- server.ListenAndServe() }()
	log.Println("serving at http://" + address)
	select {
	case err := <-failed:
		return err
	case <-ctx.Done():
	}
	// Closing the edge cancels the requests that hold slots, so they first get some time to finish.
	grace, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	if err := server.Shutdown(grace); err != nil {
		log.Println("aborting the remaining requests:", err)
	}
	return nil
}

// newHandler returns the routes of the server, each with its limit.
func newHandler(e *edge.Edge) (http.Handler, error) {
	byTenant := edgehttp.DefaultOptions()
	byTenant.Key = edgehttp.ByTenant
	shareFairly, err := edgehttp.New(e.Limiter("searches"), byTenant)
	if err != nil {
		return nil, err
	}
	database, err := e.ConcurrencyLimiter("database", edge.ConcurrencyOptions{})
	if err != nil {
		return nil, err
	}
	holdSlot, err := edgehttp.Admit(edge.Axes{Concurrency: database}, edgehttp.DefaultAdmitOptions())
	if err != nil {
		return nil, err
	}
	mux := http.NewServeMux()
	mux.Handle("GET /quote", quote(e.Limiter("partner")))
	mux.Handle("GET /search", authenticate(shareFairly(http.HandlerFunc(search))))
	mux.Handle("GET /export", holdSlot(http.HandlerFunc(export)))
	return mux, nil
}

// quote returns a handler that simulates a call of the partner's API. All instances charge the same key, so they share one budget.
func quote(budget *edge.Limiter) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		decision, err := budget.Check(r.Context(), "all", 1)
		switch {
		case decision.Allowed && decision.Source == edge.FromCredits:
			fmt.Fprintln(w, "admitted by this process")
		case decision.Allowed:
			fmt.Fprintln(w, "admitted by a cluster")
		case err != nil || decision.Reason.Undecided():
			http.Error(w, "the budget is unavailable", http.StatusServiceUnavailable)
		default:
			http.Error(w, "no budget is left", http.StatusTooManyRequests)
		}
	}
}

// tenantsByToken stands in for your own authentication. A client must not be able to choose its tenant's name, because every name
// gets a share.
var tenantsByToken = map[string]string{"demo-acme": "acme", "demo-globex": "globex", "demo-initech": "initech"}

// authenticate passes on the requests that have the bearer token of a tenant, with that tenant in their context.
func authenticate(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		name, ok := tenantsByToken[strings.TrimPrefix(r.Header.Get("Authorization"), "Bearer ")]
		if !ok {
			w.Header().Set("WWW-Authenticate", "Bearer")
			http.Error(w, "unknown token", http.StatusUnauthorized)
			return
		}
		next.ServeHTTP(w, r.WithContext(tenant.With(r.Context(), name)))
	})
}

func search(w http.ResponseWriter, r *http.Request) {
	fmt.Fprintln(w, "results for", tenant.Of(r.Context()))
}

// export simulates a query that streams ten rows a second. It stops when the request's context ends, because this process may have
// lost its share of the concurrency limit.
func export(w http.ResponseWriter, r *http.Request) {
	rows, err := strconv.Atoi(r.URL.Query().Get("rows"))
	if err != nil {
		http.Error(w, "the parameter rows must be a number", http.StatusBadRequest)
		return
	}
	for row := range rows {
		select {
		case <-time.After(100 * time.Millisecond):
		case <-r.Context().Done():
			return
		}
		fmt.Fprintln(w, "row", row)
		if err := http.NewResponseController(w).Flush(); err != nil {
			return
		}
	}
}
