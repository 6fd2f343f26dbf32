package bench

import (
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/jepsen/host/local"
)

// Many edges share a large concurrency limit, and few a small one.
const (
	concurrencyPolicies = `  large:
    concurrency: { limit: 10000 }
  small:
    concurrency: { limit: 200 }
`
	largeEdges, largeLimit, largeWork = 1000, 10_000, 500 * time.Millisecond
	smallEdges, smallLimit, smallWork = 10, 200, 20 * time.Millisecond
)

// A fleet is edges in this process that share one concurrency limit.
type fleet struct {
	cl       *cluster
	policy   string
	edges    []*edge.Edge
	limiters []*edge.ConcurrencyLimiter

	inFlight, most, fenced, longestWait atomic.Int64
}

// concurrency measures what shares of a concurrency limit cost, and how fast they move.
func (c *Config) concurrency(ctx context.Context, r *Report) error {
	cl, err := startCluster(ctx, c, "concurrency")
	if err != nil {
		return err
	}
	defer cl.stop()
	lead, err := cl.leader(ctx)
	if err != nil {
		return err
	}
	c.logf("%d edges share a limit of %d", largeEdges, largeLimit)
	if err := c.manyLimiters(ctx, r, &fleet{cl: cl, policy: "large"}, lead); err != nil {
		return err
	}
	c.logf("edges join and die, and so does the leader")
	return c.movingShares(ctx, r, &fleet{cl: cl, policy: "small"}, lead)
}

func (c *Config) manyLimiters(ctx context.Context, r *Report, f *fleet, leader *local.Node) error {
	defer f.abandon()
	for range largeEdges {
		if _, err := f.join(ctx, 10); err != nil {
			return err
		}
	}
	for _, load := range []float64{0.3, 0.9, 1.5} {
		var offering sync.WaitGroup
		phase, end := context.WithCancel(ctx)
		for _, l := range f.limiters {
			offering.Go(func() { f.offer(phase, l, time.Duration(float64(largeWork)*largeEdges/largeLimit/load)) })
		}
		_ = pause(ctx, 12*time.Second) // until the shares have settled; if it fails, so does the next one
		f.longestWait.Store(0)
		begin, cpu, reports := time.Now(), leader.CPUTime(), f.exchanges()
		used, err := f.meanInFlight(ctx, c.Duration)
		took := time.Since(begin).Seconds()
		r.Rows = append(r.Rows, Row{
			Name:  fmt.Sprintf("%d concurrency limiters at a load of %.1f", largeEdges, load),
			Value: 100 * (leader.CPUTime() - cpu).Seconds() / took, Unit: "% of a core, leader",
			Note: fmt.Sprintf("%.0f reports/s, %.1f %% of the limit in use, longest wait %.1f s",
				float64(f.exchanges()-reports)/took, 100*used/largeLimit, time.Duration(f.longestWait.Load()).Seconds()),
		})
		end()
		offering.Wait()
		if err != nil {
			return err
		}
	}
	return f.within(largeLimit)
}

func (c *Config) movingShares(ctx context.Context, r *Report, f *fleet, leader *local.Node) error {
	var callers sync.WaitGroup
	defer callers.Wait()
	defer f.abandon()
	var ramps []time.Duration
	for n := range int64(smallEdges) {
		l, err := f.join(ctx, smallLimit)
		if err != nil {
			return err
		}
		for range smallLimit {
			callers.Go(func() {
				for f.request(ctx, l, smallWork) == nil {
				}
			})
		}
		took, err := timeUntil(ctx, func() bool { return l.Stats().Share >= smallLimit/(n+1) })
		ramps = append(ramps, took)
		if err != nil {
			return fmt.Errorf("joiner %d: %w", n+1, err)
		}
		_ = pause(ctx, 300*time.Millisecond)
	}
	r.Rows = append(r.Rows, Row{
		Name:  "a concurrency limiter that joins has its part after",
		Value: ms(quantile(ramps[1:], 0.5)), Unit: "ms", P99: ms(quantile(ramps[1:], 0.99)),
		Note: fmt.Sprintf("all of the limit is in use, by work of %v", smallWork),
	})
	f.edges[0].Abandon()
	took, err := timeUntil(ctx, func() bool { return f.limiters[1].Stats().Share > smallLimit/smallEdges+1 })
	if err != nil {
		return fmt.Errorf("the share of a dead edge: %w", err)
	}
	r.Rows = append(r.Rows, Row{Name: "the share of a dead edge is back after", Value: ms(took), Unit: "ms", Note: "its ttl is 6 s"})
	if c.Nodes > 1 {
		if err := leader.Kill(); err != nil {
			return err
		}
		used, err := f.meanInFlight(ctx, 7*time.Second)
		if err != nil {
			return err
		}
		r.Rows = append(r.Rows, Row{
			Name: "concurrency limiters fenced after kill -9 of the leader", Value: float64(f.fenced.Load()), Unit: "limiters",
			Note: fmt.Sprintf("%.1f %% of the limit in use meanwhile", 100*used/smallLimit),
		})
	}
	return f.within(smallLimit)
}

func (f *fleet) join(ctx context.Context, waiting int) (*edge.ConcurrencyLimiter, error) {
	cfg := edge.DefaultConfig()
	cfg.Addresses, cfg.Logger = f.cl.Addresses(), slog.New(slog.DiscardHandler)
	e, err := edge.Open(ctx, cfg)
	if err != nil {
		return nil, err
	}
	l, err := e.ConcurrencyLimiter(f.policy, edge.ConcurrencyOptions{MaxWaiting: waiting, OnFenced: func(string) { f.fenced.Add(1) }})
	f.edges, f.limiters = append(f.edges, e), append(f.limiters, l)
	return l, err
}

func (f *fleet) abandon() {
	for _, e := range f.edges {
		e.Abandon()
	}
}

// offer has requests come at random, with a mean time between them, until ctx ends.
func (f *fleet) offer(ctx context.Context, limiter *edge.ConcurrencyLimiter, every time.Duration) {
	about := func(d time.Duration) time.Duration { return time.Duration(rand.ExpFloat64() * float64(d)) }
	for next := time.Now(); ctx.Err() == nil; {
		next = next.Add(about(every))
		time.Sleep(time.Until(next))
		go func() { _ = f.request(context.WithoutCancel(ctx), limiter, about(largeWork)) }() // A refused request is shed.
	}
}

func (f *fleet) request(ctx context.Context, limiter *edge.ConcurrencyLimiter, work time.Duration) error {
	from := time.Now()
	s, err := limiter.Acquire(ctx, 1)
	if err != nil {
		return err
	}
	defer s.Release(edge.OK)
	raise(&f.longestWait, int64(time.Since(from)))
	raise(&f.most, f.inFlight.Add(1))
	defer f.inFlight.Add(-1)
	return pause(s.Context(), work)
}

func raise(most *atomic.Int64, to int64) {
	for n := most.Load(); n < to && !most.CompareAndSwap(n, to); {
		n = most.Load()
	}
}

func (f *fleet) within(limit int64) error {
	if most := f.most.Load(); most > limit {
		return fmt.Errorf("%d requests were in flight, the limit is %d", most, limit)
	}
	return nil
}

func (f *fleet) exchanges() (n uint64) {
	for _, e := range f.edges {
		n += e.Stats().Exchanges
	}
	return n
}

func (f *fleet) meanInFlight(ctx context.Context, d time.Duration) (float64, error) {
	var sum, looks float64
	for end := time.Now().Add(d); time.Now().Before(end); looks++ {
		if err := pause(ctx, 7*time.Millisecond); err != nil {
			return 0, err
		}
		sum += float64(f.inFlight.Load())
	}
	return sum / looks, nil
}

// timeUntil returns how long it takes until done says yes. It fails after half a minute.
func timeUntil(ctx context.Context, done func() bool) (time.Duration, error) {
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	from := time.Now()
	for !done() {
		if err := pause(ctx, time.Millisecond); err != nil {
			return 0, err
		}
	}
	return time.Since(from), nil
}
