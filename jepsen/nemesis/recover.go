package nemesis

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"

	"github.com/tkcoord/tkcoord/jepsen/host"
)

// recoveries are what an operator does when a cluster cannot go on as it is, by the page for
// operators.
func recoveries() []Nemesis {
	return []Nemesis{{
		Name:        "recover-newest",
		Description: "crash all nodes, take all disks away but the one with the newest log, make a cluster of it, and let the others join",
		Exclusive:   true, // what another fault does to the last copy nobody could put right
		Start:       startRecovery,
	}, {
		Name:        "recover-backup",
		Description: "save a backup, crash all nodes when it is no longer new, take all disks away, and make a cluster of the backup",
		Exclusive:   true, // as above
		Start:       startRestore,
	}, {
		Name: "recover-clock",
		Description: "let the wall clocks of a majority run years ahead, accept that date, put them right, stop all nodes, " +
			"and make a cluster of the last one",
		ExpectedErrors: []string{clockAhead, clockJumped},
		Exclusive:      true, // as above
		Needs:          []host.Capability{host.CanHooks},
		Start:          startFutureClock,
	}}
}

// startRecovery crashes the nodes. Stop is the operator.
func startRecovery(_ context.Context, c *host.Cluster, rng *rand.Rand) (Fault, error) {
	return Fault{
		Targets: names(c.Nodes()), Duration: between(rng, 0, elections(c, 2)),
		Stop: func(ctx context.Context) error { return recoverNewest(ctx, c) },
	}, killAll(processes(c.Nodes(), ofNode))
}

func recoverNewest(ctx context.Context, c *host.Cluster) error {
	newest, err := newestLog(ctx, c)
	if err != nil {
		return err
	}
	return recoverFrom(ctx, c, newest)
}

// newestLog returns the node that has the newest log. All are down.
func newestLog(ctx context.Context, c *host.Cluster) (*host.Node, error) {
	var all []recoveryRun
	for _, n := range c.Nodes() {
		plan, err := planRecovery(ctx, n)
		if err != nil {
			return nil, err
		}
		all = append(all, plan)
	}
	byLog := func(a, b recoveryRun) int { return cmp.Or(cmp.Compare(a.Term, b.Term), cmp.Compare(a.Last, b.Last)) }
	return slices.MaxFunc(all, byLog).node, nil
}

// A recoveryRun is what a dry run of a recovery reports about a node.
type recoveryRun struct {
	node       *host.Node
	Last       uint64 `json:"last_index"`
	Term       uint64 `json:"last_term"`
	Generation uint64 `json:"replaces_generation"`
}

// planRecovery makes a dry run of a recovery from n, which is down.
func planRecovery(ctx context.Context, n *host.Node) (recoveryRun, error) {
	plan := recoveryRun{node: n}
	out, err := n.RunCLI(ctx, "operator", "recover", "--data", n.DataDir, "--dry-run", "--output", "json")
	if err != nil {
		return plan, err
	}
	if err := json.Unmarshal(out, &plan); err != nil {
		return plan, fmt.Errorf("what recover says of %s: %w", n.Name(), err)
	}
	return plan, nil
}

// recoverFrom makes a cluster of what a node has, and has the others join. All are down.
func recoverFrom(ctx context.Context, c *host.Cluster, n *host.Node) error {
	if err := n.PreserveLog(); err != nil {
		return err
	}
	plan, err := planRecovery(ctx, n)
	if err != nil {
		return fmt.Errorf("%w: %w", ErrBroken, err)
	}
	// NB: with --force, since relays of the harness answer at the addresses of dead nodes.
	return beginGeneration(ctx, c, n, "operator", "recover", "--data", n.DataDir, "--choose", "safety", "--yes", "--force",
		"--replaces-generation", fmt.Sprint(plan.Generation))
}

// beginGeneration makes a cluster of one node by a command, starts it, and has the others join
// it with empty disks.
func beginGeneration(ctx context.Context, c *host.Cluster, first *host.Node, command ...string) error {
	if _, err := first.RunCLI(ctx, command...); err != nil {
		return fmt.Errorf("%w: %w", ErrBroken, err)
	}
	if err := errors.Join(first.PreserveSnapshots(), first.Start()); err != nil {
		return err
	}
	for _, n := range c.Nodes() {
		if n != first {
			if err := errors.Join(os.RemoveAll(n.DataDir), n.Start()); err != nil {
				return err
			}
		}
	}
	ctx, cancel := context.WithTimeout(ctx, replaceTime)
	defer cancel()
	if err := c.ReplaceAtParent(ctx); err != nil {
		return err
	}
	return c.AwaitServing(ctx)
}
