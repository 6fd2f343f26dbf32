// Plans is an API whose customers have a monthly quota of reports that depends on their plan.
package main

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"log"
	"net/http"
	"os"
	"os/signal"
	"syscall"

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
	defer e.Close() // Close gives back any units that this process has set aside.

	options := edgehttp.DefaultOptions()
	options.Key = customer
	limit, err := edgehttp.New(e.Limiter("reports"), options)
	if err != nil {
		log.Fatal(err)
	}
	mux := http.NewServeMux() // gRPC registers debug pages with the default one.
	mux.Handle("GET /report", limit(http.HandlerFunc(serveReport)))
	mux.Handle("GET /usage", usageHandler(e.Keys()))

	server := &http.Server{Addr: "127.0.0.1:8080", Handler: mux}
	context.AfterFunc(ctx, func() { server.Close() })
	log.Println("serving at http://" + server.Addr)
	log.Println(server.ListenAndServe())
}

// customer stands in for your authentication. A real service must not trust a header.
func customer(r *http.Request) string { return cmp.Or(r.Header.Get("X-Customer"), "anonymous") }

func serveReport(w http.ResponseWriter, r *http.Request) {
	fmt.Fprintf(w, "report for %s\n", customer(r))
}

// usageHandler shows a customer's plan and quota. It charges nothing.
func usageHandler(keys *edge.Keys) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		s, err := keys.Get(r.Context(), "reports", customer(r))
		if err != nil {
			log.Print(err)
			http.Error(w, "the usage is unavailable", http.StatusServiceUnavailable)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		usage := map[string]any{"plan": cmp.Or(s.Plan, "free"), "remaining": s.Remaining, "used": s.Used}
		if err := json.NewEncoder(w).Encode(usage); err != nil {
			log.Print(err)
		}
	}
}
