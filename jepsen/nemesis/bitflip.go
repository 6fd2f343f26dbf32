package nemesis

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"

	"github.com/tkcoord/tkcoord/jepsen/host"
	"github.com/tkcoord/tkcoord/jepsen/raftlog"
)

// flipsPerFault is how many bits one fault tries, one at a time. A refused start takes milliseconds.
const flipsPerFault = 12

// startFlipping ends a node. Stop flips bits in its store, expects the node to refuse each, and then
// follows the node's advice and clears its data directory.
func startFlipping(ctx context.Context, c *host.Cluster, rng *rand.Rand) (Fault, error) {
	if len(c.Nodes()) < 3 {
		return Fault{}, fmt.Errorf("%w: the other nodes must be a majority", ErrSkipped)
	}
	n := shuffled(c, rng)[0]
	bits := rand.New(rand.NewPCG(rng.Uint64(), rng.Uint64()))
	crash := rng.IntN(2) == 0
	if err := endNode(ctx, n, crash); err != nil {
		return Fault{}, errors.Join(err, ignore(n.Start(), host.ErrRunning))
	}
	stop := func(ctx context.Context) error {
		var err error
		for i := 0; i < flipsPerFault && err == nil; i++ {
			err = expectRefusal(ctx, n, crash, bits)
		}
		// A node that started in spite of the damage is replaced too, so that the run can go on.
		return errors.Join(err, ignore(n.Kill(), host.ErrNotRunning), restartFromRecovery(ctx, n))
	}
	return Fault{Targets: names([]*host.Node{n}), Detail: fmt.Sprintf("%d bits, one at a time", flipsPerFault), Stop: stop}, nil
}

// expectRefusal starts a node with one flipped bit, and takes the damage back once the node has
// refused to start.
func expectRefusal(ctx context.Context, n *host.Node, crashed bool, rng *rand.Rand) error {
	flipped, undo, err := raftlog.FlipBit(n.DataDir, crashed, rng)
	if errors.Is(err, raftlog.ErrNoRecord) {
		return nil // the node has not written anything yet
	}
	if err != nil {
		return fmt.Errorf("flip a bit at %s: %w", n.Name(), err)
	}
	ctx, cancel := context.WithTimeout(ctx, listenTime)
	defer cancel()
	said, err := n.StartExpectingRefusal(ctx)
	switch {
	case err != nil:
		return err
	case said == "":
		return fmt.Errorf("%w: %s started although %s was flipped", ErrBroken, n.Name(), flipped)
	case !strings.Contains(said, advice):
		return fmt.Errorf("%w: after %s was flipped, %s said %q, want the advice %q", ErrBroken, flipped, n.Name(), said, advice)
	}
	return undo()
}
