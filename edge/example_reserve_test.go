package edge_test

import (
	"context"
	"fmt"
	"log"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/internal/exampletest"
	"github.com/tkcoord/tkcoord/edge/reservation"
)

// A call to a language model reserves the most that it can cost, and settles with its real cost.
func ExampleReserveAll() {
	cluster := exampletest.NewCluster(`
version: 2
policies:
  requests: {strategy: gcra, limit: 60, period: 1m}
  tokens: {limit: 10000, period: month, overdraft: true}
`)
	defer cluster.Close()
	ctx, e := context.Background(), cluster.NewEdge()

	r, err := edge.ReserveAll(ctx, edge.ReserveOptions{TTL: 2 * time.Minute},
		edge.Part{Limiter: e.Limiter("requests"), Key: "ann", Cost: 1, Final: true},
		edge.Part{Limiter: e.Limiter("tokens"), Key: "ann", Cost: 4000})
	if !r.Allowed {
		log.Fatal(r.Reason, err)
	}
	defer func() { _ = r.Settle(ctx) }() // After a panic or an early return, this charges the estimate.
	fmt.Println("during the call:", r.Parts[1].Remaining)

	if err := r.Settle(ctx, 1250); err != nil {
		log.Print(err)
	}
	d, _ := e.Meter("tokens").Peek(ctx, "ann")
	fmt.Println("after the call:", d.Remaining)
	// Output:
	// during the call: 6000
	// after the call: 8750
}

// An Estimator chooses the estimates, and learns from the settlements.
func ExampleMeter_Reserve() {
	cluster := exampletest.NewCluster(`
version: 2
policies:
  tokens: {limit: 10000, period: month, overdraft: true}
`)
	defer cluster.Close()
	ctx, tokens := context.Background(), cluster.NewEdge().Meter("tokens")

	// With these prices, the estimates approach the cost that 9 of 10 requests stay below.
	estimator, err := reservation.NewEstimator(reservation.DefaultConfig(reservation.Prices{Unused: 1, Overrun: 9}, 0, 3600))
	if err != nil {
		log.Fatal(err)
	}
	for range 3 {
		r, err := tokens.Reserve(ctx, "ann", 0, edge.ReserveOptions{Estimator: estimator})
		if !r.Allowed {
			log.Fatal(r.Reason, err)
		}
		fmt.Println("reserved", r.Estimates[0])
		if err := r.Settle(ctx, 500); err != nil {
			log.Print(err)
		}
	}
	// Output:
	// reserved 1800
	// reserved 1400
	// reserved 1117
}
