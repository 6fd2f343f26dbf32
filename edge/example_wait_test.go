package edge_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/internal/exampletest"
)

// A provider allows 50 calls a second. Wait spaces the calls of all processes accordingly, with a margin.
func ExampleLimiter_Wait() {
	cluster := exampletest.NewCluster(`
version: 2
policies:
  geocoder: {strategy: leakyBucket, limit: 50, period: 1200ms, maxDelay: 30s}
`)
	defer cluster.Close()
	ctx := context.Background()

	geocoder := cluster.NewEdge().Limiter("geocoder")
	for _, city := range []string{"Oslo", "Lima", "Pune"} {
		if err := geocoder.Wait(ctx, "our-account", 1); err != nil {
			log.Fatal(err)
		}
		fmt.Println("looking up", city)
	}
	// Output:
	// looking up Oslo
	// looking up Lima
	// looking up Pune
}

// Wait fails at once, and charges nothing, if waiting is of no use.
func ExampleLimiter_Wait_deadline() {
	cluster := exampletest.NewCluster(`
version: 2
policies:
  exports: {strategy: gcra, limit: 1, period: 24h, burst: 1}
`)
	defer cluster.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Hour)
	defer cancel()

	exports := cluster.NewEdge().Limiter("exports")
	fmt.Println(errors.Is(exports.Wait(ctx, "our-account", 2), edge.ErrNeverAllowed))
	fmt.Println(exports.Wait(ctx, "our-account", 1))
	fmt.Println(errors.Is(exports.Wait(ctx, "our-account", 1), edge.ErrDeadlineTooSoon))
	// Output:
	// true
	// <nil>
	// true
}

func ExampleLimiter_Peek() {
	cluster := exampletest.NewCluster(`
version: 2
policies:
  reports: {strategy: fixedWindow, limit: 10, period: 24h}
`)
	defer cluster.Close()
	ctx := context.Background()

	reports := cluster.NewEdge().Limiter("reports")
	reports.Allow(ctx, "ann", 3)
	for range 2 {
		d, err := reports.Peek(ctx, "ann")
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(d.Remaining, "of", d.Limit, "left")
	}
	// Output:
	// 7 of 10 left
	// 7 of 10 left
}

// A customer who upgrades keeps the count, and gets the difference between the two limits.
func ExampleLimiter_WithPlan() {
	cluster := exampletest.NewCluster(`
version: 2
policies:
  reports: {strategy: fixedWindow, limit: 10, period: 24h, plans: {pro: {limit: 15}}}
`)
	defer cluster.Close()
	ctx := context.Background()

	reports := cluster.NewEdge().Limiter("reports")
	fmt.Println(reports.Allow(ctx, "ann", 10), reports.Allow(ctx, "ann", 1))
	d, err := reports.WithPlan("pro").Check(ctx, "ann", 1)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(d.Allowed, d.Remaining, "of", d.Limit, "left")
	// Output:
	// true false
	// true 4 of 15 left
}
