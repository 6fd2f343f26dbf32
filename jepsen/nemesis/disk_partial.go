package nemesis

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/jepsen/host"
	"github.com/tkcoord/tkcoord/jepsen/raftlog"
	"github.com/tkcoord/tkcoord/transport/store"
)

// A part of a data directory is lost at once: a volume that is not mounted, a file that
// was not in the backup.
type part struct {
	name, about string
	// needed says that a node cannot do without it. Without snapshots it can, as long as
	// its log is whole.
	needed bool
	// take takes the part away from a data directory. crashed says that the node did not shut down.
	// take returns raftlog.ErrNoRecord if the node has no such part.
	take func(data string, crashed bool, rng *rand.Rand) error
}

func parts() []part {
	const bolt, snapshots = "raft/" + store.BoltFileName, "raft/snapshots"
	log := []string{bolt, "raft/" + store.SegmentsDirName, "raft/" + store.WatermarkFileName}
	return []part{
		{"log", "log and vote", true, atPaths(os.RemoveAll, log...)},
		{"vote", "the file with the vote", true, atPaths(os.RemoveAll, bolt)},
		{"identity", "the file that says who it is", true, atPaths(os.RemoveAll, "identity")},
		{"snapshots", "the snapshots", false, atPaths(os.RemoveAll, snapshots)},
		{"bit", "a bit of each snapshot", false, atPaths(flipBits, snapshots)},
		{"head", "the first pages of the file with the vote", true, atPaths(clearHead, bolt)},
		{"tail", "the end of the log", true, raftlog.LoseTail},
		{"all", "the whole data directory", false, atPaths(os.RemoveAll, "")},
	}
}

// atPaths returns a part.take that calls damage with each of the paths below the data directory.
func atPaths(damage func(path string) error, paths ...string) func(string, bool, *rand.Rand) error {
	return func(data string, _ bool, _ *rand.Rand) (err error) {
		for _, path := range paths {
			err = errors.Join(err, damage(filepath.Join(data, path)))
		}
		return err
	}
}

// flipBits damages each snapshot in a directory, as a bad disk does.
func flipBits(dir string) error {
	found, err := filepath.Glob(filepath.Join(dir, "*", "state.bin"))
	for _, path := range found {
		data, rerr := os.ReadFile(path)
		if rerr == nil && len(data) > 0 {
			data[len(data)/2] ^= 1
			// NB: to a new file, since the archive of the run has links to the old one.
			rerr = errors.Join(os.Remove(path), os.WriteFile(path, data, 0o600))
		}
		err = errors.Join(err, rerr)
	}
	return err
}

// clearHead overwrites the pages that say where all others are, as a disk does that lost a block.
func clearHead(path string) error {
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	_, err = f.Write(make([]byte, 2*os.Getpagesize()))
	return errors.Join(err, f.Close())
}

// advice is what a node that refuses its directory says in the end.
const advice = "clear the data directory"

// losePart ends a node and takes the part away. Stop is the operator, who starts the node
// and goes by what it says.
func losePart(ctx context.Context, c *host.Cluster, rng *rand.Rand, p part) (Fault, error) {
	if len(c.Nodes()) < 3 {
		return Fault{}, fmt.Errorf("%w: without a majority left, nothing would be", ErrSkipped)
	}
	n := shuffled(c, rng)[0]
	crash := rng.IntN(2) == 0
	f := Fault{
		Targets: names([]*host.Node{n}), Detail: map[bool]string{true: "after a crash", false: "after a stop in order"}[crash],
		Duration: between(rng, 0, elections(c, 2)), Stop: func(ctx context.Context) error { return restore(ctx, n, p) },
	}
	err := endNode(ctx, n, crash)
	if err == nil {
		err = p.take(n.DataDir, crash, rng)
	}
	if errors.Is(err, raftlog.ErrNoRecord) {
		p.needed, err = false, nil
	}
	if err != nil {
		return Fault{}, errors.Join(err, ignore(n.Start(), host.ErrRunning))
	}
	return f, nil
}

// listenTime is how long a node may take to listen, or to refuse to.
const listenTime = 30 * time.Second

// restore starts a node that has lost a part, and clears its directory if it says so.
func restore(ctx context.Context, n *host.Node, p part) error {
	bounded, cancel := context.WithTimeout(ctx, listenTime)
	defer cancel()
	said, err := n.StartExpectingRefusal(bounded)
	switch {
	case err != nil:
		return err
	case said == "" && p.needed:
		return fmt.Errorf("%w: %s started without %s", ErrBroken, n.Name(), p.about)
	case said == "":
		ready, cancel := context.WithTimeout(ctx, replaceTime)
		defer cancel()
		return n.AwaitServing(ready)
	case !strings.Contains(said, advice):
		err = fmt.Errorf("%w: %s has lost %s and said %q, want what to do: %q", ErrBroken, n.Name(), p.about, said, advice)
	}
	return errors.Join(err, restartFromRecovery(ctx, n))
}
