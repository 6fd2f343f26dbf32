package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spf13/pflag"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/policy"
)

// demoOptions describe the fleet of edges that a demo runs.
type demoOptions struct {
	on         bool
	edges      int
	keys       int
	rate       int
	policy     string
	killLeader time.Duration
	duration   time.Duration
}

func defaultDemoOptions() demoOptions {
	return demoOptions{edges: 10, keys: 100, rate: 2000}
}

func (o *demoOptions) register(f *pflag.FlagSet) {
	f.BoolVar(&o.on, "demo", false, "send traffic from many edges, and show what is admitted and denied")
	f.IntVar(&o.edges, "edges", o.edges, "with --demo: `number` of edges")
	f.IntVar(&o.keys, "keys", o.keys, "with --demo: `number` of keys")
	f.IntVar(&o.rate, "rate", o.rate, "with --demo: requests per second of each edge")
	f.StringVar(&o.policy, "demo-policy", "", "with --demo: `name` of the policy; the default is the first one that edges can lease")
	f.DurationVar(&o.killLeader, "kill-leader", 0, "with --demo: how often to kill the leader and start it again; 0 means never")
	f.DurationVar(&o.duration, "for", 0, "with --demo: stop after this time; 0 runs until Ctrl-C")
}

func (o *demoOptions) validate(nodes int) error {
	var errs []error
	want := func(ok bool, flag string, value any, text string) {
		if !ok {
			errs = append(errs, fmt.Errorf("--%s: got %v, want %s", flag, value, text))
		}
	}
	want(o.edges >= 1 && o.edges <= 1000, "edges", o.edges, "1 to 1000")
	want(o.keys >= 1 && o.keys <= 50_000, "keys", o.keys, "1 to 50000")
	want(o.rate >= 1 && o.rate <= 1_000_000, "rate", o.rate, "1 to 1000000")
	want(o.killLeader == 0 || o.killLeader >= time.Second, "kill-leader", o.killLeader, "0 or at least 1s")
	want(o.killLeader == 0 || nodes > 1, "kill-leader", o.killLeader, "0 with a single node: no other node could take over")
	want(o.duration >= 0, "for", o.duration, "0 or more")
	return errors.Join(errs...)
}

// A demo is a fleet of edges in this process, with the statistics of their traffic.
type demo struct {
	opts    *demoOptions
	cluster *devCluster
	policy  policy.Policy
	edges   []*edge.Edge
	tally   tally
	kills   atomic.Int64
	// restarting is held while nodes of the root are killed or started. isRootDown is true while all of them are dead.
	restarting sync.Mutex
	isRootDown atomic.Bool
}

// runDemo sends traffic and displays the results until ctx is done or o.duration has passed.
func runDemo(ctx context.Context, o *demoOptions, c *devCluster, policies []policy.Policy, out io.Writer) (err error) {
	if o.duration > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, o.duration)
		defer cancel()
	}
	p, err := demoPolicy(o.policy, policies)
	if err != nil {
		return err
	}
	d := &demo{opts: o, cluster: c, policy: p}
	d.tally.init(int64(p.Limit))
	defer func() {
		for _, e := range d.edges {
			if errors.Is(ctx.Err(), context.Canceled) {
				// After Ctrl-C the nodes are stopping too, so the edge cannot return its credits.
				e.Abandon()
			}
			err = errors.Join(err, e.Close())
		}
	}()
	if len(c.regions) > 0 {
		return d.runRegionDemo(ctx, newUserPolicy(policies, &p), out)
	}
	for i := range o.edges {
		e, err := d.openEdge(ctx, i)
		if err != nil {
			return err
		}
		d.edges = append(d.edges, e)
	}
	work, stop := context.WithCancel(ctx)
	var running sync.WaitGroup
	for _, e := range d.edges {
		running.Go(func() { d.sendTraffic(work, e) })
	}
	if o.killLeader > 0 {
		running.Go(func() { d.killLeaders(work) })
	}
	d.show(ctx, out)
	stop()
	running.Wait()
	return nil
}

// demoPolicy returns the policy with the given name or, if name is empty, the first policy whose
// credits edges can lease in fixed windows. The demo compares the admissions of each window with the limit.
func demoPolicy(name string, policies []policy.Policy) (policy.Policy, error) {
	for _, p := range policies {
		requests := p.GrantsLeases() && p.HasFixedWindows() && !p.Overdraft
		switch {
		case p.Name == name && p.NeedsLeasingBlock():
			return policy.Policy{}, fmt.Errorf("--demo-policy: %q is not leased, because %s", name, p.WhyNotLeased())
		case p.Name == name && !requests:
			return policy.Policy{}, fmt.Errorf("--demo-policy: %q is %s, want a policy whose credits edges can lease in fixed windows",
				name, policy.Describe(&p))
		case p.Name == name || name == "" && requests:
			return p, nil
		}
	}
	if name == "" {
		return policy.Policy{}, errors.New("--demo: there is no policy whose credits edges can lease in fixed windows; " +
			"one with a calendar period needs leasing: {}")
	}
	return policy.Policy{}, fmt.Errorf("--demo-policy: no policy %q", name)
}

// demoUnavailableAfter is how long a request of the demo waits for credits before its edge treats
// the cluster as unavailable and denies it. It is longer than an election takes on a busy machine.
const demoUnavailableAfter = 10 * time.Second

func (d *demo) openEdge(ctx context.Context, i int) (*edge.Edge, error) {
	cfg := edge.DefaultConfig()
	cfg.EdgeID = fmt.Sprintf("demo-%03d-%d", i, os.Getpid())
	cfg.Addresses = d.cluster.addresses()
	cfg.UnavailableAfter = demoUnavailableAfter
	cfg.Logger = slog.New(slog.DiscardHandler) // log lines would disturb the live view
	cfg.OnAdmit = d.tally.admitLeased
	return edge.Open(ctx, cfg)
}

// sendTraffic sends one edge's requests at the configured rate until ctx is done.
func (d *demo) sendTraffic(ctx context.Context, e *edge.Edge) {
	l := e.Limiter(d.policy.Name)
	rng := rand.New(rand.NewPCG(rand.Uint64(), rand.Uint64()))
	const exponent = 1.1
	zipf := rand.NewZipf(rng, exponent, 1, uint64(d.opts.keys-1))
	const slice = 5 * time.Millisecond
	t := time.NewTicker(slice)
	defer t.Stop()
	due := 0.0
	for last := time.Now(); ; {
		select {
		case <-ctx.Done():
			return
		case now := <-t.C:
			due = min(due+now.Sub(last).Seconds()*float64(d.opts.rate), float64(d.opts.rate))
			last = now
		}
		for ; due >= 1; due-- {
			key := fmt.Sprintf("tenant-%d", zipf.Uint64())
			dec, _ := l.Check(ctx, key, 1)
			d.tally.admitStrict(key, &dec)
			if ctx.Err() != nil {
				return
			}
			if dec.Source == edge.FromFail {
				d.tally.deniedUnavailable.Add(1)
			}
			if !dec.Allowed {
				d.tally.denied.Add(1)
			}
		}
	}
}

// killLeaders kills and restarts the leader at the interval of --kill-leader until ctx is done.
func (d *demo) killLeaders(ctx context.Context) {
	t := time.NewTicker(d.opts.killLeader)
	defer t.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-t.C:
		}
		if err := d.restartLeader(); err != nil {
			d.cluster.fail(err)
			return
		}
	}
}

// restartLeader kills and restarts the leader, if there is one.
func (d *demo) restartLeader() error {
	d.restarting.Lock()
	defer d.restarting.Unlock()
	if d.isRootDown.Load() {
		return nil
	}
	m := d.cluster.leader()
	if m == nil {
		return nil
	}
	d.kills.Add(1)
	return errors.Join(d.cluster.kill(m), d.cluster.start(m))
}
