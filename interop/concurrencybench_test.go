package main

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/platinummonkey/go-concurrency-limits/core"
	"github.com/platinummonkey/go-concurrency-limits/limit"
	"github.com/platinummonkey/go-concurrency-limits/limiter"
	"github.com/platinummonkey/go-concurrency-limits/strategy"
	"golang.org/x/sync/semaphore"

	sdk "github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/embedded"
	"github.com/tkcoord/tkcoord/internal/testing/fakecluster"
	"github.com/tkcoord/tkcoord/policy"
)

// BenchmarkConcurrencyLimiter compares our concurrency limiters with those that others wrote for one process. One iteration acquires and
// releases; that of "clock" reads the clock once.
func BenchmarkConcurrencyLimiter(b *testing.B) {
	ctx, base, sem := context.Background(), time.Now(), semaphore.NewWeighted(1000)
	netflix, err := limiter.NewDefaultLimiter(limit.NewFixedLimit("", 1000, nil), 1e9, 1e9, 1e5, 100,
		strategy.NewSimpleStrategy(1000), limit.NoopLimitLogger{}, core.EmptyMetricRegistryInstance)
	if err != nil {
		b.Fatal(err)
	}
	for _, c := range []struct {
		name string
		once func()
	}{
		{"clock", func() { _ = time.Since(base) }},
		{"fixed", ourLimiter(b, "concurrency: { limit: 1000 }")},
		{"adaptive", ourLimiter(b, "concurrency: { limit: 2000, adaptive: { min: 1000 } }")},
		{"distributed", ourLimiter(b, "concurrency: { limit: 2000, adaptive: { min: 1000, algorithm: gradient2, by: median } }")},
		{"semaphore", func() { _ = sem.Acquire(ctx, 1); sem.Release(1) }},
		{"concurrency-limits", func() { l, _ := netflix.Acquire(ctx); l.OnSuccess() }},
	} {
		for _, goroutines := range []int{1, 8} {
			b.Run(fmt.Sprintf("%s/goroutines=%d", c.name, goroutines), func(b *testing.B) {
				b.ReportAllocs()
				var all sync.WaitGroup
				for range goroutines {
					all.Go(func() {
						for range b.N / goroutines {
							c.once()
						}
					})
				}
				all.Wait()
			})
		}
	}
}

func ourLimiter(b *testing.B, block string) (once func()) {
	must := func(err error) {
		if err != nil {
			panic(err)
		}
	}
	file, err := policy.Parse("bench", []byte("version: 2\npolicies:\n  db: { "+block+" }\n"))
	must(err)
	cluster, err := fakecluster.New(fakecluster.Config{ID: "bench", Policies: file.Policies})
	must(err)
	e, err := sdk.Open(b.Context(), embedded.Edge.WithExchange(sdk.DefaultConfig(), cluster.Exchange))
	must(err)
	b.Cleanup(e.Abandon)
	l, err := e.ConcurrencyLimiter("db", sdk.ConcurrencyOptions{})
	must(err)
	return func() {
		s, err := l.Acquire(context.Background(), 1)
		must(err)
		s.Release(sdk.OK)
	}
}
