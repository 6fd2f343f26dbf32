package nemesis

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/tkcoord/tkcoord/internal/testing/faulthook"
	"github.com/tkcoord/tkcoord/jepsen/check"
	"github.com/tkcoord/tkcoord/jepsen/host"
)

// stores make the writes of raft's log slow, or hang.
func stores() []Nemesis {
	var all []Nemesis
	for _, who := range []nodeSelector{oneNode(), theLeader(), allNodes()} {
		all = append(all, Nemesis{
			Name:        "store-slow-" + who.name,
			Description: "make each log write of " + who.about + " slow",
			Needs:       []host.Capability{host.CanHooks},
			Start: func(ctx context.Context, c *host.Cluster, rng *rand.Rand) (Fault, error) {
				nodes, err := who.pick(ctx, c, rng)
				if err != nil {
					return Fault{}, err
				}
				delay := between(rng, 20*time.Millisecond, 2*c.Config().Heartbeat)
				return injectStoreFault(ctx, nodes, Fault{
					Detail:   fmt.Sprintf("%v per write", delay.Round(time.Millisecond)),
					Duration: between(rng, elections(c, 2), elections(c, 2)+4*time.Second),
				}, func(f *faulthook.Faults) { f.StoreDelayMS = delay.Milliseconds() })
			},
		})
	}
	all = append(all, Nemesis{
		Name:        check.DegradedLeader,
		Description: "make each log write of the leader very slow, for longer than the cluster may take to replace that leader",
		Needs:       []host.Capability{host.CanHooks},
		Exclusive:   true,
		Start:       degradeLeader,
	})
	for _, who := range []nodeSelector{oneNode(), theLeader()} {
		all = append(all, Nemesis{
			Name:           "store-hang-" + who.name,
			MayLoseLeader:  who.breaks,
			Description:    "let a log write of " + who.about + " hang; a node gives up after its deadline, and is started again",
			ExpectedErrors: []string{"node stops"},
			Needs:          []host.Capability{host.CanHooks},
			Start: func(ctx context.Context, c *host.Cluster, rng *rand.Rand) (Fault, error) {
				nodes, err := who.pick(ctx, c, rng)
				if err != nil {
					return Fault{}, err
				}
				return injectStoreFault(ctx, nodes, Fault{Duration: between(rng, time.Second, writeDeadline*3/2)},
					func(f *faulthook.Faults) { f.StoreHang = true })
			},
		})
	}
	for _, who := range []nodeSelector{oneNode(), theLeader(), allNodes()} {
		all = append(all, Nemesis{
			Name:          "store-full-" + who.name,
			MayLoseLeader: who.breaks,
			Description: "let the disk of " + who.about + " be full; a node ends at its next write, " +
				"and is started again when there is room",
			ExpectedErrors: []string{"node stops"},
			Needs:          []host.Capability{host.CanHooks},
			Start: func(ctx context.Context, c *host.Cluster, rng *rand.Rand) (Fault, error) {
				nodes, err := who.pick(ctx, c, rng)
				if err != nil {
					return Fault{}, err
				}
				return injectStoreFault(ctx, nodes, Fault{Duration: between(rng, elections(c, 1), elections(c, 4))},
					func(f *faulthook.Faults) { f.StoreFull = true })
			},
		})
	}
	return all
}

func degradeLeader(ctx context.Context, c *host.Cluster, rng *rand.Rand) (Fault, error) {
	if len(c.Nodes()) < 3 {
		return Fault{}, fmt.Errorf("%w: with fewer than three nodes, every majority has the slow disk", ErrSkipped)
	}
	nodes, err := theLeader().pick(ctx, c, rng)
	if err != nil {
		return Fault{}, err
	}
	fault := Fault{
		Detail:   fmt.Sprintf("%v per write", check.DegradedWrite),
		Duration: check.DegradedGrace + check.DegradedProof + time.Second,
	}
	return injectStoreFault(ctx, nodes, fault, func(f *faulthook.Faults) { f.StoreDelayMS = check.DegradedWrite.Milliseconds() })
}

// writeDeadline is after what time a node gives up a write, see
// store.DefaultConfig.
const writeDeadline = 5 * time.Second

// injectStoreFault changes the fault files of nodes. While it lasts, a node may end by
// itself. Stop takes it back and starts those that did.
func injectStoreFault(ctx context.Context, nodes []*host.Node, f Fault, edit func(*faulthook.Faults)) (Fault, error) {
	var withdraw []func()
	for _, n := range nodes {
		if w, err := n.ExpectExit(); err == nil {
			withdraw = append(withdraw, w)
		}
	}
	f.Targets = names(nodes)
	f.Stop = func(ctx context.Context) error {
		var errs []error
		for _, n := range nodes {
			errs = append(errs, n.FaultFile.Change(func(f *faulthook.Faults) {
				f.StoreDelayMS, f.StoreHang, f.StoreFull = 0, false, false
			}))
		}
		for _, n := range nodes {
			errs = append(errs, revive(ctx, n))
		}
		for _, w := range withdraw {
			w()
		}
		return errors.Join(errs...)
	}
	for _, n := range nodes {
		if err := n.FaultFile.Change(edit); err != nil {
			return Fault{}, errors.Join(err, f.Stop(ctx))
		}
	}
	return f, nil
}

// revive starts a node that gave up. A node that does not answer may be just
// about to end, and is not taken for one that lives on.
func revive(ctx context.Context, n *host.Node) error {
	if _, err := n.Status(ctx); err != nil {
		ctx, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		_ = n.Wait(ctx) // one that lives on is not waited for any longer
	}
	return ignore(n.Start(), host.ErrRunning)
}
