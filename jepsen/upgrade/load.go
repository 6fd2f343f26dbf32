package upgrade

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/jepsen/host"
)

const (
	policyName = "stock"
	limit      = 300 // of each key, for the whole run
	// The limit of leasedPolicy is never reached, so edges get the leases that they ask for. Only such grants show the
	// rule that the next log format changes.
	leasedPolicy = "plenty"
	// A few keys are in use at a time and others take their place, so that there are
	// credits to grant and limits to hold throughout.
	inUse   = 6
	newKeys = 500 * time.Millisecond
)

// policies has windows that no run outlives.
var policies = fmt.Appendf(nil, `version: 2
policies:
  %s: { strategy: fixedWindow, limit: %d, period: 365d }
  %s: { strategy: fixedWindow, limit: 1000000000, period: 365d }
`, policyName, limit, leasedPolicy)

// A load is edges that admit requests, and how many they admitted of each key.
type load struct {
	edges []*edge.Edge
	stop  context.CancelFunc
	work  sync.WaitGroup

	mu       sync.Mutex // guards the rest
	admitted map[string]int64
	// unknown counts the checks that failed. The cluster may have charged each of them.
	unknown int64
}

func startLoad(ctx context.Context, c *host.Cluster, edges int) (*load, error) {
	l := &load{admitted: map[string]int64{}}
	ctx, l.stop = context.WithCancel(ctx)
	begin := time.Now()
	for i := range edges {
		cfg := edge.DefaultConfig()
		cfg.EdgeID = fmt.Sprintf("edge-%d", i)
		for _, n := range c.Nodes() {
			cfg.Addresses = append(cfg.Addresses, n.GRPCAddr)
		}
		e, err := edge.Open(ctx, cfg)
		if err != nil {
			l.stop()
			return nil, errors.Join(err, l.end())
		}
		l.edges = append(l.edges, e)
		random := testenv.Rand(uint64(len(l.edges)))
		for range 2 {
			l.work.Go(func() { l.admit(ctx, e, begin, random) })
		}
	}
	return l, nil
}

// admit asks for one request after the other.
func (l *load) admit(ctx context.Context, e *edge.Edge, begin time.Time, random *rand.Rand) {
	pause := time.NewTicker(time.Millisecond) // leaves the processors to the nodes
	defer pause.Stop()
	for ctx.Err() == nil {
		key := fmt.Sprint("k", int(time.Since(begin)/newKeys)+random.IntN(inUse))
		l.check(ctx, e.Limiter(policyName), key)
		e.Limiter(leasedPolicy).Allow(ctx, key, 1)
		select {
		case <-ctx.Done():
		case <-pause.C:
		}
	}
}

func (l *load) check(ctx context.Context, limiter *edge.Limiter, key string) bool {
	// A check that has begun is finished when the load ends, so that its outcome is known.
	d, err := limiter.Check(context.WithoutCancel(ctx), key, 1)
	l.mu.Lock()
	defer l.mu.Unlock()
	switch {
	case err != nil:
		l.unknown++
	case d.Allowed:
		l.admitted[key]++
	}
	return err == nil && d.Allowed
}

// serves returns when a new key was admitted up to its limit, and then denied. A region needs its root for that.
func (l *load) serves(ctx context.Context, key string) error {
	for n := 0; n <= limit; { // judge reports one more
		if l.check(ctx, l.edges[0].Limiter(policyName), key) {
			n++
			continue
		}
		if n == limit {
			break
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("the new key %q was admitted %d times of %d: %w", key, n, limit, ctx.Err())
		case <-time.After(100 * time.Millisecond):
		}
	}
	return nil
}

// end stops the edges, which tell the cluster what they used.
func (l *load) end() error {
	l.stop()
	l.work.Wait()
	var errs []error
	for _, e := range l.edges {
		errs = append(errs, e.Close())
	}
	return errors.Join(errs...)
}

// judge compares what was admitted with the limits and with what the cluster counts.
func (l *load) judge(used, overshoot int64) error {
	var errs []error
	total, full := int64(0), 0
	for key, n := range l.admitted {
		total += n
		if n == limit {
			full++
		}
		if n > limit {
			errs = append(errs, fmt.Errorf("%d of %d were admitted for %s", n, limit, key))
		}
	}
	if used < total || used > total+l.unknown || overshoot > 0 {
		errs = append(errs, fmt.Errorf("%d were admitted and %d have an unknown outcome, the cluster counts %d and an overshoot of %d",
			total, l.unknown, used, overshoot))
	}
	if full == 0 {
		errs = append(errs, fmt.Errorf("no limit was reached in %d admissions: nothing was shown", total))
	}
	return errors.Join(errs...)
}
