// Prices keeps a budget of tokens for the requests that earn the most per token.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"syscall"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/bidprice"
)

func main() {
	// The requests that are expected in an hour, and the limits for an hour.
	chat := bidprice.Type{Cost: 100, Value: 1, Weight: 600}
	summary := bidprice.Type{Cost: 10_000, Value: 50, Weight: 400}
	prices, _, err := bidprice.Solve([]bidprice.Type{chat, summary}, bidprice.Budgets{Rate: 1000, Cost: 50_000})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("the price of a token is", prices.Cost)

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
	defer e.Close()

	axes := edge.Axes{Rate: e.Limiter("model-calls"), Cost: e.Limiter("model-tokens"), Prices: prices}
	for _, r := range []edge.Request{{Key: "all", Cost: 10_000, Value: 50}, {Key: "all", Cost: 100, Value: 1}} {
		a, err := axes.Admit(ctx, r)
		switch {
		case err != nil:
			fmt.Println("no decision:", err)
		case a.Allowed:
			fmt.Println(r.Cost, "tokens: allowed")
		default:
			fmt.Println(r.Cost, "tokens:", a.Reason)
		}
		a.Release(edge.OK)
	}
}
