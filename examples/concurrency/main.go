// Concurrency is an HTTP server that protects a database. All instances of the server together run at
// most 20 queries at a time, and each client address also has a rate limit.
package main

import (
	"context"
	"fmt"
	"log"
	"net/http"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/edgehttp"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	cfg, err := edge.ConfigFromEnv() // the nodes in TKCOORD_ADDR, or else tkcoord dev
	if err != nil {
		log.Fatal(err)
	}
	e, err := edge.Open(ctx, cfg)
	if err != nil {
		log.Fatal(err)
	}
	defer e.Close() // returns the concurrency share to the cluster

	db, err := e.ConcurrencyLimiter("db", edge.ConcurrencyOptions{MaxWaiting: 10, MaxWait: time.Second})
	if err != nil {
		log.Fatal(err)
	}
	admit, err := edgehttp.Admit(edge.Axes{Concurrency: db, Rate: e.Limiter("api")}, edgehttp.DefaultAdmitOptions())
	if err != nil {
		log.Fatal(err)
	}
	server := &http.Server{Addr: "127.0.0.1:8080", Handler: admit(http.HandlerFunc(query))}
	context.AfterFunc(ctx, func() { server.Close() })
	log.Println("answers at http://" + server.Addr)
	log.Println(server.ListenAndServe())
}

// query simulates a database query. It stops when the request's context ends, because this process
// may have lost its share of the limit.
func query(w http.ResponseWriter, r *http.Request) {
	select {
	case <-time.After(200 * time.Millisecond):
		fmt.Fprintln(w, "42")
	case <-r.Context().Done():
	}
}
