package bench

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/edge"
)

// A demand is requests that come at a steady rate, however long the responses take.
type demand struct {
	name   string
	policy string // benchPolicy if it is empty
	edges  int
	keys   int           // each is used at every edge
	rate   int           // requests a second, of all edges
	zipf   bool          // some keys are used much more than others
	after  time.Duration // from the first request until it is measured
}

var demands = []demand{
	{name: "100 hot keys", edges: 10, keys: 100, rate: 500_000, after: 10 * time.Second},
	// At first most exchanges are for keys that are new to their edge. Later they renew leases.
	{name: "10,000 Zipf keys, after 10 s", edges: 10, keys: 10_000, rate: 100_000, zipf: true, after: 10 * time.Second},
	{name: "10,000 Zipf keys, after 95 s", edges: 10, keys: 10_000, rate: 100_000, zipf: true, after: 95 * time.Second},
	{name: "40,000 cold keys", edges: 4, keys: 40_000, rate: 8000, after: 10 * time.Second},
}

const (
	// askers make the requests of one edge, since some wait for a response.
	askers = 128
	// askEvery is how often each of them makes those that have come.
	askEvery = 100 * time.Millisecond
)

// names returns the keys.
func (d demand) names() []string { return tenants(0, d.keys) }

// draws returns a function that draws the number of a key for each request.
func (d demand) draws(seed uint64) func() int {
	r := rand.New(rand.NewPCG(seed, 1))
	if d.zipf {
		z := rand.NewZipf(r, 1.1, 10, uint64(d.keys-1))
		return func() int { return int(z.Uint64()) }
	}
	return func() int { return r.IntN(d.keys) }
}

// edges measures how many requests are admitted for each second that all nodes compute, beside
// Gubernator, which decides each request in one of its processes.
func (c *Config) edges(ctx context.Context, r *Report) error {
	cl, err := startCluster(ctx, c, "edges")
	if err != nil {
		return err
	}
	defer cl.stop()
	var g *gubernator
	if c.Gubernator == "" {
		r.Skipped = append(r.Skipped, noGubernator)
	} else {
		g, err = startGubernator(ctx, c)
		if err != nil {
			return err
		} else {
			defer g.stop()
		}
	}
	ours, theirs := make([][]sample, len(demands)), make([][]sample, len(demands))
	for round := range c.Rounds {
		for i, d := range demands {
			c.logf("round %d of %d: %s", round+1, c.Rounds, d.name)
			s, err := cl.serve(ctx, d, c.Duration)
			if err != nil {
				return fmt.Errorf("%s: %w", d.name, err)
			}
			ours[i] = append(ours[i], s)
			if g == nil {
				continue
			}
			s, err = g.requests(ctx, d, c.Duration)
			if err != nil {
				return fmt.Errorf("%s: %w", d.name, err)
			}
			theirs[i] = append(theirs[i], s)
		}
	}
	for i, d := range demands {
		s := median(ours[i], (*sample).cpuPerOp)
		note := fmt.Sprintf("%d edges, %.0f admissions/s", d.edges, s.rate())
		var other *sample
		if g != nil {
			other = median(theirs[i], (*sample).cpuPerOp)
			note += fmt.Sprintf("; %.1f times Gubernator", other.cpuPerOp()/s.cpuPerOp())
		}
		r.Rows = append(r.Rows, s.perCPU(d.name, note))
		if other != nil {
			r.Rows = append(r.Rows,
				other.perCPU(d.name+", Gubernator", fmt.Sprintf("%d callers, %.0f admissions/s", gubernatorCallers, other.rate())))
		}
	}
	return nil
}

// perCPU reports how many operations a second of processor time is enough for.
func (s *sample) perCPU(name, note string) Row {
	return Row{
		Name: name, Value: 1e6 / s.cpuPerOp(), Unit: "admissions/CPU-s", Note: note, Samples: s.ops,
		P50: ms(quantile(s.latencies, 0.50)), P99: ms(quantile(s.latencies, 0.99)), CPU: s.cpuPerOp(),
	}
}

// serve lets edges in this process decide the requests of a demand.
func (cl *cluster) serve(ctx context.Context, d demand, duration time.Duration) (s sample, err error) {
	var edges, asking sync.WaitGroup
	defer edges.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var admitted, denied atomic.Int64
	var all []*requester
	keys, cfg := d.names(), edge.DefaultConfig()
	for i := range d.edges {
		cfg.Addresses, cfg.EdgeID = cl.Addresses(), fmt.Sprintf("edge-%d-%08x", i, rand.Uint32())
		e, err := edge.Open(ctx, cfg)
		if err != nil {
			return s, err
		}
		defer edges.Go(func() { _ = e.Close() }) // what is not returned ends with the cluster
		for range askers {
			all = append(all, &requester{
				limiter: e.Limiter(cmp.Or(d.policy, benchPolicy)), keys: keys, draw: d.draws(uint64(len(all))),
				rate: float64(d.rate) / float64(d.edges*askers), admitted: &admitted, denied: &denied,
			})
		}
	}
	for _, a := range all {
		asking.Go(func() { a.run(ctx) })
	}
	if err := pause(ctx, d.after); err != nil {
		return s, err
	}
	begin, cpu, yes, no := time.Now(), cl.cpu(), admitted.Load(), denied.Load()
	if err := pause(ctx, duration); err != nil {
		return s, err
	}
	end := time.Now()
	s.took, s.cpu, s.ops = end.Sub(begin), cl.cpu()-cpu, int(admitted.Load()-yes)
	no = denied.Load() - no
	cancel()
	asking.Wait()
	for _, a := range all {
		for _, t := range a.timed {
			if t.begin.After(begin) && t.end.Before(end) {
				s.latencies = append(s.latencies, t.end.Sub(t.begin))
			}
		}
	}
	switch {
	case s.ops == 0:
		return s, errNoSamples
	case no > 0:
		return s, fmt.Errorf("%w: %d of %d", errDenied, no, no+int64(s.ops))
	}
	return s, nil
}

// pause waits, or fails when ctx ends before.
func pause(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// An requester makes a part of the requests of one edge.
type requester struct {
	limiter          *edge.Limiter
	keys             []string
	draw             func() int    // the next of them
	rate             float64       // requests a second
	admitted, denied *atomic.Int64 // of all askers
	timed            []span        // one request of each turn
}

// run makes the requests that have come, in each turn, until ctx ends.
func (a *requester) run(ctx context.Context) {
	if pause(ctx, rand.N(askEvery)) != nil {
		return
	}
	turn := time.NewTicker(askEvery)
	defer turn.Stop()
	begin, owed := time.Now(), rand.Float64()
	for made := 0; ; {
		var yes, no int64
		from := time.Now()
		for come := int(owed + a.rate*from.Sub(begin).Seconds()); made < come; made++ {
			if a.limiter.Allow(ctx, a.keys[a.draw()], 1) {
				yes++
			} else {
				no++
			}
			if yes+no == 1 {
				a.timed = append(a.timed, span{from, time.Now()})
			}
		}
		select {
		case <-turn.C:
			a.admitted.Add(yes)
			a.denied.Add(no)
		case <-ctx.Done():
			return
		}
	}
}
