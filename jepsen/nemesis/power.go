package nemesis

import (
	"context"
	"math/rand/v2"
	"time"

	"github.com/tkcoord/tkcoord/jepsen/host"
	"golang.org/x/sync/errgroup"
)

// powerCuts cut the power. After a crash the kernel still writes what it was given; here
// only what was synced is left.
func powerCuts() []Nemesis {
	var all []Nemesis
	for _, who := range []nodeSelector{oneNode(), theLeader(), allNodes()} {
		all = append(all, Nemesis{
			Name:          "power-cut-" + who.name,
			Description:   "cut the power of " + who.about + ", so that all is lost that was not synced, and start again what is down",
			Needs:         []host.Capability{host.CanCutPower},
			MayLoseLeader: who.breaks,
			// A node is stopped before its disk fails, but a thread that is in a write may get the signal too late.
			ExpectedErrors: []string{"input/output error"},
			Exclusive:      true, // another fault might start a node while its disk is away
			Start: func(ctx context.Context, c *host.Cluster, rng *rand.Rand) (Fault, error) {
				nodes, err := who.pick(ctx, c, rng)
				if err != nil {
					return Fault{}, err
				}
				var cuts errgroup.Group
				for _, n := range nodes {
					cuts.Go(n.CutPower)
				}
				return Fault{
					Targets: names(nodes), Duration: between(rng, 0, elections(c, 1)+3*time.Second),
					Stop: func(context.Context) error { return startAll(processes(nodes, ofNode)) },
				}, cuts.Wait()
			},
		})
	}
	return all
}
