package nemesis

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/jepsen/host"
)

// members are taken out by mistake.
func members() []Nemesis {
	var all []Nemesis
	for _, who := range []nodeSelector{oneNode(), theLeader()} {
		all = append(all, Nemesis{
			Name: "member-remove-" + who.name,
			Description: "remove " + who.about + ", which is healthy, from the cluster, start it again as it is, which does not help, " +
				"and then with an empty disk",
			MayLoseLeader: who.breaks, ExpectedErrors: []string{"this node was removed from the cluster"},
			Exclusive: true, // without another node there may be no majority
			Start: func(ctx context.Context, c *host.Cluster, rng *rand.Rand) (Fault, error) {
				return removeMember(ctx, c, rng, who)
			},
		})
	}
	return all
}

// removeMember removes a node, which goes on running. Stop is the operator who sees the mistake.
func removeMember(ctx context.Context, c *host.Cluster, rng *rand.Rand, who nodeSelector) (Fault, error) {
	if len(c.Nodes()) < 3 {
		return Fault{}, fmt.Errorf("%w: without a majority left, nothing would be", ErrSkipped)
	}
	arrived, cancel := context.WithTimeout(ctx, replaceTime)
	defer cancel()
	if err := c.AwaitServing(arrived); err != nil { // another fault may just have ended
		return Fault{}, err
	}
	nodes, err := who.pick(ctx, c, rng)
	if err != nil {
		return Fault{}, err
	}
	n := nodes[0]
	if _, err := c.RunCLI(ctx, "operator", "member", "remove", n.Name(), "--yes"); err != nil {
		return Fault{}, err
	}
	return Fault{
		Targets: names(nodes), Duration: between(rng, 0, elections(c, 3)),
		Stop: func(ctx context.Context) error {
			return errors.Join(staysOut(ctx, n), stopNode(ctx, n), restartFromRecovery(ctx, n))
		},
	}, nil
}

// staysOut starts a node that was removed again with the disk that it has, and returns when it
// has said that it was removed.
func staysOut(ctx context.Context, n *host.Node) error {
	ctx, cancel := context.WithTimeout(ctx, listenTime)
	defer cancel()
	if err := errors.Join(stopNode(ctx, n), n.Start()); err != nil {
		return err
	}
	for {
		err := n.Ready(ctx)
		switch {
		case err == nil:
			return fmt.Errorf("%w: %s was removed, and is ready after a restart", ErrBroken, n.Name())
		case strings.Contains(err.Error(), "removed from the cluster"):
			return nil
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("%w: %s does not say that it was removed: %w", ErrBroken, n.Name(), err)
		case <-time.After(50 * time.Millisecond):
		}
	}
}
