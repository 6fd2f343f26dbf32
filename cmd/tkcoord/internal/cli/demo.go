package cli

import (
	"cmp"
	"context"
	_ "embed"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync/atomic"
	"time"

	"github.com/spf13/pflag"
	"golang.org/x/sync/errgroup"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/policy"
)

//go:embed demo.yaml
var demoPolicyFile []byte

// demoOptions are the settings of a demo.
type demoOptions struct {
	on         bool
	killLeader time.Duration
	duration   time.Duration
}

func (o *demoOptions) register(f *pflag.FlagSet) {
	f.BoolVar(&o.on, "demo", false, "send traffic under three more policies, and show what is admitted")
	f.DurationVar(&o.killLeader, "kill-leader", 0, "with --demo: how often to kill the leader, in place of any other fault")
	f.DurationVar(&o.duration, "for", 0, "with --demo: stop after this time; 0 runs until Ctrl-C")
}

func (o *demoOptions) validate(nodes int) error {
	var errs []error
	want := func(ok bool, flag string, value any, text string) {
		if !ok {
			errs = append(errs, fmt.Errorf("--%s: got %v, want %s", flag, value, text))
		}
	}
	want(o.killLeader == 0 || o.killLeader >= time.Second, "kill-leader", o.killLeader, "0 or at least 1s")
	want(o.killLeader == 0 || nodes > 1, "kill-leader", o.killLeader, "0 with a single node: no other node could take over")
	want(o.duration >= 0, "for", o.duration, "0 or more")
	want(o.on || o.killLeader == 0, "kill-leader", o.killLeader, "0 without --demo")
	want(o.on || o.duration == 0, "for", o.duration, "0 without --demo")
	return errors.Join(errs...)
}

// demoPolicies are the policies of demo.yaml.
type demoPolicies struct {
	budget, fairShare, concurrency policy.Policy
	// tenants are the patterns of fairShare, from the highest weight to the lowest.
	tenants []policy.NamedSize
}

func (p *demoPolicies) all() []policy.Policy {
	return []policy.Policy{p.budget, p.fairShare, p.concurrency}
}

func parseDemoPolicies() (p demoPolicies, err error) {
	f, err := policy.Parse("demo.yaml", demoPolicyFile)
	if err != nil {
		return p, fmt.Errorf("policies of the demo: %w", err)
	}
	byKind := map[policy.Kind]*policy.Policy{policy.Limit: &p.budget, policy.FairShare: &p.fairShare, policy.Concurrency: &p.concurrency}
	for _, parsed := range f.Policies {
		*byKind[parsed.Kind] = parsed
	}
	for name, size := range p.fairShare.Patterns {
		p.tenants = append(p.tenants, policy.NamedSize{Name: name, Size: size})
	}
	slices.SortFunc(p.tenants, func(a, b policy.NamedSize) int { return cmp.Compare(b.Weight, a.Weight) })
	return p, nil
}

// A demo runs edges that ask for more than three policies admit. It injects faults, and shows what the edges have admitted.
type demo struct {
	demoPolicies
	// sites are the clusters to which edges connect.
	sites []demoSite
	// The faults take turns. Each begins after healthyFor without a fault, and lasts for faultFor.
	faults               []demoFault
	healthyFor, faultFor time.Duration
	consoleURL           string

	tally tally
	// activeFault describes the current fault. It is nil between faults.
	activeFault atomic.Pointer[string]
}

// A demoSite is a cluster to which edges of a demo connect.
type demoSite struct {
	// region is empty if the cluster has no regions and no parent.
	region string
	// config returns the configuration of a new edge.
	config func() edge.Config
}

// A demoFault prepares a fault, and returns its description and the functions that begin and end it. The description
// is empty if the fault is not possible at the moment.
type demoFault func() (description string, begin, end func() error)

// runDemo runs a demo on c until ctx is done, o.duration has passed, a node has failed or a limit was exceeded.
func runDemo(ctx context.Context, o *demoOptions, c *devCluster, policies demoPolicies, out io.Writer) error {
	// Each fault, and each pause between two faults, covers at least one complete window.
	twoWindows := 2 * time.Duration(policies.budget.FixedWindowLength()) * time.Millisecond
	d := &demo{demoPolicies: policies, consoleURL: c.apiURL() + "/", healthyFor: twoWindows, faultFor: twoWindows}
	if len(c.regions) == 0 {
		d.sites = []demoSite{{config: c.edgeConfig}}
	} else if len(c.members) > 1 {
		d.faults = []demoFault{c.killLeaderFault}
	}
	for _, r := range c.regions {
		d.sites = append(d.sites, demoSite{r.name, r.edgeConfig})
		d.faults = append(d.faults, r.cutFault)
	}
	if o.killLeader > 0 {
		d.faults, d.healthyFor, d.faultFor = []demoFault{c.killLeaderFault}, o.killLeader/2, o.killLeader/2
	}
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	if o.duration > 0 {
		defer time.AfterFunc(o.duration, stop).Stop()
	}
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return d.run(ctx, out) })
	g.Go(func() error { return c.waitForFailure(ctx) })
	return g.Wait()
}

// run runs the demo until ctx is done. It returns an error as soon as a limit was exceeded.
func (d *demo) run(ctx context.Context, out io.Writer) error {
	edges, err := d.openEdges(ctx)
	for _, e := range edges {
		defer e.Abandon() // The cluster stops with the demo, so it needs no credits back.
	}
	if ctx.Err() != nil {
		return nil
	}
	if err != nil {
		return err
	}
	g, ctx := errgroup.WithContext(ctx)
	d.startTraffic(ctx, g, edges)
	g.Go(func() error { return d.causeFaults(ctx) })
	g.Go(func() error { return d.show(ctx, out, len(edges)) })
	err = g.Wait()
	if excess := d.checkLimits(); excess != nil { // The requests that ended last are counted by now.
		return excess
	}
	if err == nil {
		d.printSummary(out)
	}
	return err
}

// causeFaults causes the faults in turn until ctx is done. It ends the current fault before it returns.
func (d *demo) causeFaults(ctx context.Context) error {
	for n := 0; len(d.faults) > 0 && sleepUnlessDone(ctx, d.healthyFor); n++ {
		description, begin, end := d.faults[n%len(d.faults)]()
		if description == "" {
			continue
		}
		over := time.Now().Add(d.faultFor)
		d.activeFault.Store(&description)
		if err := begin(); err != nil {
			return err
		}
		sleepUnlessDone(ctx, time.Until(over))
		if err := end(); err != nil {
			return err
		}
		d.activeFault.Store(nil)
	}
	return nil
}

// sleepUnlessDone waits for d or until ctx is done, and reports whether d has passed.
func sleepUnlessDone(ctx context.Context, d time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(d):
		return true
	}
}

// edgeConfig returns the configuration of a new edge of the cluster.
func (c *devCluster) edgeConfig() edge.Config { return edge.Config{Addresses: c.addresses()} }

// killLeaderFault is the demoFault that kills the cluster's leader, and starts it again.
func (c *devCluster) killLeaderFault() (description string, begin, end func() error) {
	m := c.leader()
	if m == nil {
		return "", nil, nil
	}
	description = "the leader " + m.id + " was killed"
	if len(c.regions) > 0 {
		description = "the root's leader " + m.id + " was killed"
	}
	return description, func() error { return c.kill(m) }, func() error { return c.start(m) }
}

// cutFault is the demoFault that cuts a region off from its parent.
func (c *devCluster) cutFault() (description string, begin, end func() error) {
	setCut := func(isCut bool) func() error {
		return func() error {
			c.link.Cut(isCut)
			return nil
		}
	}
	return fmt.Sprintf("region %.40s is cut off from the root", c.name), setCut(true), setCut(false)
}
