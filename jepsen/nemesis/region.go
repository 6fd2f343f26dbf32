package nemesis

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/jepsen/check"
	"github.com/tkcoord/tkcoord/jepsen/host"
	"github.com/tkcoord/tkcoord/jepsen/host/netfault"
)

// OverRegions returns nemeses for a root with regions. Those of All hit the root. Find also knows
// each of them with "region-" before its name, and then it hits one region.
func OverRegions() []Nemesis {
	all := slices.Concat(wans(), longCuts(), outages())
	for _, name := range []string{
		"kill-leader", "kill-all", "pause-leader-long", "partition-leader", "clock-step", "clock-drift", "recover-backup",
	} {
		n, _ := Find(name)
		all = append(all, inRegion(n))
	}
	return all
}

// inRegion has a nemesis hit one region.
func inRegion(n Nemesis) Nemesis {
	start := n.Start
	n.Name, n.Description = check.InRegion+n.Name, "in one region: "+n.Description
	n.Start = func(ctx context.Context, c *host.Cluster, rng *rand.Rand) (Fault, error) {
		r, err := oneRegion(c, rng)
		if err != nil {
			return Fault{}, err
		}
		return start(ctx, r, rng)
	}
	return n
}

func oneRegion(c *host.Cluster, rng *rand.Rand) (*host.Cluster, error) {
	if len(c.Regions()) == 0 {
		return nil, fmt.Errorf("%w: the workload has no regions", ErrSkipped)
	}
	return c.Regions()[rng.IntN(len(c.Regions()))], nil
}

// outageTime draws how long two clusters are apart. A region considers its parent unreachable after 2 s,
// and should then open a window or two.
func outageTime(rng *rand.Rand) time.Duration {
	return between(rng, 3500*time.Millisecond, 5*time.Second)
}

// outages are like kill-all, but always last until the other clusters go on without the one that is down.
func outages() []Nemesis {
	root := Nemesis{
		Name: "outage-root", Description: "crash all nodes of the root for several seconds", MayLoseLeader: true, Exclusive: true,
		Start: func(_ context.Context, c *host.Cluster, rng *rand.Rand) (Fault, error) {
			nodes := processes(c.Nodes(), ofNode)
			restart := func(context.Context) error { return startAll(nodes) }
			return Fault{Targets: names(c.Nodes()), Duration: outageTime(rng), Stop: restart}, killAll(nodes)
		},
	}
	region := inRegion(root)
	region.Name, region.Description = "outage-region", "crash all nodes of one region for several seconds"
	return []Nemesis{root, region}
}

// A wan is a fault of the links between the root and its regions.
type wan struct {
	name, about string
	all         bool    // regions; otherwise one
	up, down    float64 // the probability that a link to the root, or from it, is hit
	effect      netfault.Effect
}

func wans() (all []Nemesis) {
	cut := netfault.Effect{Cut: true}
	for _, w := range []wan{
		{"cut", "cut a region from the root", false, 1, 1, cut},
		{"mute", "cut a region so that the root does not receive from it", false, 1, 0, cut},
		{"deaf", "cut a region so that it does not receive from the root", false, 0, 1, cut},
		{"root", "cut the root from all regions", true, 1, 1, cut},
		{"links", "cut some directed links between the root and all regions", true, 0.4, 0.4, cut},
		{"late", "delay the root's answers to all regions by up to 0.4 s", true, 0, 1, netfault.Effect{
			Delay:  100 * time.Millisecond,
			Jitter: 300 * time.Millisecond,
		}},
	} {
		all = append(all, Nemesis{Name: "wan-" + w.name, Description: w.about, Start: w.start})
	}
	return all
}

func (w wan) start(_ context.Context, c *host.Cluster, rng *rand.Rand) (Fault, error) {
	one, err := oneRegion(c, rng)
	if err != nil {
		return Fault{}, err
	}
	f, g := Fault{Duration: outageTime(rng)}, make(grudge)
	for _, r := range c.Regions() {
		if w.all || r == one {
			f.Targets = append(f.Targets, names(r.Nodes())...)
		}
	}
	for _, n := range f.Targets {
		for _, root := range names(c.Nodes()) {
			if rng.Float64() < w.up {
				g.cut(n, root)
			}
			if rng.Float64() < w.down {
				g.cut(root, n)
			}
		}
	}
	remove := c.Net.Add(func(f netfault.Flow) netfault.Effect {
		if g[f.From][f.To] {
			return w.effect
		}
		return netfault.Effect{}
	})
	f.Detail, f.Stop = g.String(), func(context.Context) error {
		remove()
		return nil
	}
	return f, nil
}

// LongCut is for how long wan-long and wan-flap last. That leaves regions several seconds after they have noticed a cut.
const LongCut = 11 * time.Second

// longCuts returns the nemeses that cut all regions from the root, and take further steps while they last.
func longCuts() []Nemesis {
	rootCut := wan{all: true, up: 1, down: 1, effect: netfault.Effect{Cut: true}}
	withSteps := func(steps func(context.Context, *host.Cluster, *rand.Rand, *Fault) error) startFunc {
		return func(ctx context.Context, c *host.Cluster, rng *rand.Rand) (Fault, error) {
			cut, err := rootCut.start(ctx, c, rng)
			if err != nil {
				return Fault{}, err
			}
			f, ownRNG, done := cut, rand.New(rand.NewPCG(rng.Uint64(), 0)), make(chan error, 1)
			running, stop := context.WithCancel(context.WithoutCancel(ctx))
			go func() { done <- steps(running, c, ownRNG, &cut) }()
			f.Duration, f.Stop = LongCut, func(ctx context.Context) error {
				stop()
				err := <-done // The steps may replace cut.
				return errors.Join(err, cut.Stop(ctx))
			}
			return f, nil
		}
	}
	flap := func(ctx context.Context, c *host.Cluster, rng *rand.Rand, cut *Fault) (err error) {
		// The regions notice the first cut, and some of the later ones.
		for down := 4 * time.Second; err == nil && lasts(ctx, down); down = between(rng, time.Second, 4*time.Second) {
			err = cut.Stop(ctx)
			lasts(ctx, between(rng, 300*time.Millisecond, 1500*time.Millisecond))
			*cut, _ = rootCut.start(ctx, c, rng) // It has not failed the first time.
		}
		return err
	}
	kill := kills()[slices.IndexFunc(kills(), func(n Nemesis) bool { return n.Name == "kill-leader" })]
	elect := func(ctx context.Context, c *host.Cluster, rng *rand.Rand, _ *Fault) error {
		if !lasts(ctx, LongCut/2) {
			return nil
		}
		killed, err := inRegion(kill).Start(ctx, c, rng)
		if killed.Stop == nil {
			return ignore(err, context.Canceled)
		}
		lasts(ctx, time.Second)
		return errors.Join(err, killed.Stop(context.WithoutCancel(ctx)))
	}
	return []Nemesis{
		{
			Name: "wan-long", Description: "cut the root from all regions for long, and crash the leader of one region meanwhile",
			ExpectedErrors: kill.ExpectedErrors, MayLoseLeader: true, Exclusive: true, Start: withSteps(elect),
		},
		{Name: "wan-flap", Description: "cut the root from all regions again and again, with short pauses", Start: withSteps(flap)},
	}
}

// A startFunc is the type of Nemesis.Start.
type startFunc = func(context.Context, *host.Cluster, *rand.Rand) (Fault, error)

// lasts waits for d, and reports whether ctx has lasted that long.
func lasts(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
		return true
	case <-ctx.Done():
		return false
	}
}
