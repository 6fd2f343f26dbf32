package nemesis

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"time"

	"github.com/tkcoord/tkcoord/jepsen/host"
	"github.com/tkcoord/tkcoord/jepsen/raftlog"
)

// disks are replaced, as an operator does it who goes by /readyz alone.
func disks() []Nemesis {
	all := []Nemesis{{
		Name:        "disk-rolling",
		Description: "give each node an empty disk, one after the other, as soon as the last one is ready",
		Exclusive:   true, // another fault at that time may take the last copy of what was promised
		Start:       startReplacing,
	}, {
		Name:        "disk-flip-record",
		Description: "flip bits in the log entries or the vote of a node that is down, and expect the node to refuse to start",
		Exclusive:   true, // as above
		Start:       startFlipping,
	}, {
		Name:        "disk-torn-write",
		Description: "kill a node, leave a part of one more write in its log, and expect the node to start",
		Exclusive:   true, // another fault might start the node while its files change
		Start:       startTearing,
	}}
	for _, p := range parts() {
		all = append(all, Nemesis{
			Name:        "disk-lose-" + p.name,
			Description: "take " + p.about + " away from a node that is down, start it, and do what it says",
			Exclusive:   true, // as above
			Start: func(ctx context.Context, c *host.Cluster, rng *rand.Rand) (Fault, error) {
				return losePart(ctx, c, rng, p)
			},
		})
	}
	return all
}

// startTearing kills a node and tears its next write. A power cut does that too, but only by chance.
func startTearing(ctx context.Context, c *host.Cluster, rng *rand.Rand) (Fault, error) {
	if len(c.Nodes()) < 3 {
		return Fault{}, fmt.Errorf("%w: the other nodes must be a majority", ErrSkipped)
	}
	n := shuffled(c, rng)[0]
	if err := errors.Join(endNode(ctx, n, true), raftlog.TearWrite(n.DataDir, rng)); err != nil {
		return Fault{}, errors.Join(err, ignore(n.Start(), host.ErrRunning))
	}
	stop := func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, replaceTime)
		defer cancel()
		said, err := n.StartExpectingRefusal(ctx)
		if err == nil && said != "" {
			err = fmt.Errorf("%w: %s refused to start after a torn write: %s", ErrBroken, n.Name(), said)
			return errors.Join(err, restartFromRecovery(ctx, n))
		}
		return errors.Join(err, n.AwaitServing(ctx))
	}
	return Fault{Targets: names([]*host.Node{n}), Stop: stop}, nil
}

func startReplacing(_ context.Context, c *host.Cluster, rng *rand.Rand) (Fault, error) {
	if len(c.Nodes()) < 3 {
		return Fault{}, fmt.Errorf("%w: without a majority left, nothing would be", ErrSkipped)
	}
	nodes := shuffled(c, rng)
	crash := rng.IntN(2) == 0
	done := make(chan error, 1)
	ctx, cancel := context.WithCancel(context.Background())
	go func() { done <- replaceDisks(ctx, nodes, crash) }()
	return Fault{Targets: names(nodes), Detail: map[bool]string{true: "after a crash", false: "after a stop in order"}[crash],
		Stop: func(ctx context.Context) error {
			defer cancel()
			select {
			case err := <-done:
				return err
			case <-ctx.Done():
				cancel()
				return errors.Join(ctx.Err(), <-done)
			}
		}}, nil
}

// replaceTime is how long a node may take until it is ready with an empty disk. After
// a crash gossip takes some seconds of it to agree that the old server is gone.
const replaceTime = time.Minute

// replaceDisks stops at the first node that does not get ready: to go on would take a
// majority of the disks.
func replaceDisks(ctx context.Context, nodes []*host.Node, crash bool) error {
	for _, n := range nodes {
		if err := errors.Join(endNode(ctx, n, crash), restartFromRecovery(ctx, n)); err != nil {
			return err
		}
	}
	return nil
}

// endNode stops a node, or crashes it.
func endNode(ctx context.Context, n *host.Node, crash bool) error {
	if crash {
		return ignore(n.Kill(), host.ErrNotRunning)
	}
	return stopNode(ctx, n)
}

// restartFromRecovery starts a node that is down with an empty disk, and returns when it is ready.
func restartFromRecovery(ctx context.Context, n *host.Node) error {
	if err := errors.Join(os.RemoveAll(n.DataDir), n.Start()); err != nil {
		return fmt.Errorf("replace the disk of %s: %w", n.Name(), err)
	}
	ctx, cancel := context.WithTimeout(ctx, replaceTime)
	defer cancel()
	if err := n.AwaitServing(ctx); err != nil {
		return fmt.Errorf("%s with an empty disk: %w", n.Name(), err)
	}
	return nil
}
