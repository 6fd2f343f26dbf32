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
)

// A part of a data directory is lost at once: a volume that is not mounted, a file that
// was not in the backup.
type part struct {
	name, about string
	path        string // below the data directory
	// needed says that a node cannot do without it. Without snapshots it can, as long as
	// its log is whole.
	needed bool
	// take takes it away; nil removes it.
	take func(path string) error
}

func parts() []part {
	return []part{
		{"log", "log and vote", "raft/raft.db", true, nil},
		{"identity", "the file that says who it is", "identity", true, nil},
		{"snapshots", "the snapshots", "raft/snapshots", false, nil},
		{"bit", "a bit of each snapshot", "raft/snapshots", false, flipBits},
		{"head", "the first pages of the log", "raft/raft.db", true, clearHead},
		{"tail", "the end of the log", "raft/raft.db", true, func(path string) error {
			return os.Truncate(path, int64(3*os.Getpagesize()))
		}},
		{"all", "the whole data directory", "", false, nil},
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
		Hold: between(rng, 0, elections(c, 2)), Stop: func(ctx context.Context) error { return restore(ctx, n, p) },
	}
	take := p.take
	if take == nil {
		take = os.RemoveAll
	}
	if err := errors.Join(endNode(ctx, n, crash), take(filepath.Join(n.DataDir, p.path))); err != nil {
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
