package bench

import (
	"context"
	"fmt"
	"log/slog"
	"time"

	"golang.org/x/time/rate"

	"github.com/tkcoord/tkcoord/edge"
)

// The rows of the report.
const (
	allowOneKey   = "`Limiter.Allow`, one busy key"
	allowManyKeys = "`Limiter.Allow`, 200 busy keys in turn"
	acquireSlot   = "`ConcurrencyLimiter.Acquire` and `Release`"
	localLimiter  = "`Allow` of golang.org/x/time/rate, which shares nothing between processes"
)

// localDecisions measures the decisions of one goroutine whose edge holds leases and a share of a
// concurrency limit from a real cluster.
func (c *Config) localDecisions(ctx context.Context, r *Report) error {
	cl, err := startCluster(ctx, c, "local")
	if err != nil {
		return err
	}
	defer cl.stop()
	cfg := edge.DefaultConfig()
	cfg.Addresses, cfg.Logger = cl.Addresses(), slog.New(slog.DiscardHandler)
	e, err := edge.Open(ctx, cfg)
	if err != nil {
		return err
	}
	defer e.Abandon()
	slots, err := e.ConcurrencyLimiter("large", edge.ConcurrencyOptions{MaxWaiting: 1})
	if err != nil {
		return err
	}
	limiter, keys := e.Limiter(benchPolicy), tenants(0, leasedKeys)
	// Without a batch, one sequential caller would spend the rounds on the strict checks that earn a lease.
	if err := limiter.SetBatch(edge.Batch{Size: 10_000_000, LowWater: 5_000_000}); err != nil {
		return err
	}
	const neverReached = 1_000_000_000
	local := rate.NewLimiter(neverReached, neverReached)
	for _, m := range []struct {
		name   string
		decide func(n int) bool
	}{
		{allowOneKey, func(int) bool { return limiter.Allow(ctx, "busy", 1) }},
		{allowManyKeys, func(n int) bool { return limiter.Allow(ctx, keys[n%leasedKeys], 1) }},
		{acquireSlot, func(int) bool { return acquireAndRelease(ctx, slots) }},
		{localLimiter, func(int) bool { return local.Allow() }},
	} {
		s, err := c.timeDecisions(m.decide)
		if err != nil {
			return fmt.Errorf("%s: %w", m.name, err)
		}
		r.Rows = append(r.Rows, Row{Name: m.name, Value: float64(time.Second) / s.rate(), Unit: "ns", Samples: s.ops})
	}
	return nil
}

func acquireAndRelease(ctx context.Context, limiter *edge.ConcurrencyLimiter) bool {
	slot, err := limiter.Acquire(ctx, 1)
	if err != nil {
		return false
	}
	slot.Release(edge.OK)
	return true
}

// timeDecisions calls decide with increasing numbers, and returns the median round. It fails if a
// request is denied.
func (c *Config) timeDecisions(decide func(n int) bool) (*sample, error) {
	// In the first rounds, which do not count, the edge gets its leases.
	const warmUpRounds, decisionsPerClockReading = 2, 1000
	var samples []sample
	for range warmUpRounds + c.Rounds {
		var s sample
		for begin := time.Now(); s.took < c.Duration; s.took = time.Since(begin) {
			for range decisionsPerClockReading {
				if !decide(s.ops) {
					return nil, errDenied
				}
				s.ops++
			}
		}
		samples = append(samples, s)
	}
	return middle(samples[warmUpRounds:]), nil
}
