// Subscriptions receives the events of the payment provider Stripe, and keeps each customer's plan, period and balance in step with
// Stripe's records. docs/developers/subscriptions.md explains it.
package main

import (
	"cmp"
	"context"
	"log"
	"log/slog"
	"net/http"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/stripe/stripe-go/v87"

	"github.com/tkcoord/tkcoord/edge"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	apiKey, signingSecret := os.Getenv("STRIPE_API_KEY"), os.Getenv("STRIPE_WEBHOOK_SECRET")
	if apiKey == "" || signingSecret == "" {
		log.Fatal("set STRIPE_API_KEY and STRIPE_WEBHOOK_SECRET")
	}
	// Each release of Stripe's library pins one version of the API, whichever version the account has.
	backends := stripe.NewBackendsWithConfig(&stripe.BackendConfig{URL: new(cmp.Or(os.Getenv("STRIPE_API_URL"), stripe.APIURL))})
	client := stripe.NewClient(apiKey, stripe.WithBackends(backends))

	cfg, err := edge.ConfigFromEnv() // the nodes in TKCOORD_ADDR, or else tkcoord dev
	if err != nil {
		log.Fatal(err)
	}
	keys, err := edge.OpenKeys(cfg)
	if err != nil {
		log.Fatal(err)
	}
	defer keys.Close()

	mux := http.NewServeMux() // gRPC registers debug pages with the default one.
	mux.Handle("POST /stripe", &handler{keys: keys, stripe: client, signingSecret: signingSecret, log: slog.Default()})
	server := &http.Server{Addr: "127.0.0.1:8080", Handler: mux, ReadTimeout: 10 * time.Second}
	context.AfterFunc(ctx, func() { server.Close() }) // Stripe delivers an interrupted event again.
	log.Println("serving at http://" + server.Addr)
	log.Println(server.ListenAndServe())
}
