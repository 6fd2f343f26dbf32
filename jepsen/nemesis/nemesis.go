// Package nemesis contains the faults that the fault suite injects into a cluster. Each nemesis can
// start and stop its fault. A Session runs nemeses, records what they did and when, and undoes all
// faults at the end.
//
// A nemesis that cannot run on a cluster is skipped and is recorded as skipped. It never counts as
// a fault that the cluster survived.
//
// This package is not a stable API.
package nemesis

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/jepsen/host"
)

// ErrSkipped means that a nemesis cannot run on a cluster; nothing was done.
var ErrSkipped = errors.New("skipped")

// ErrBroken means that the cluster took a fault otherwise than it promises. What Stop
// returns with it is no failure of the harness: it goes into the record, for the verdict.
var ErrBroken = errors.New("not as promised")

// A Nemesis injects one kind of fault into a cluster.
type Nemesis struct {
	// Name is FAMILY-VARIANT. Nemeses of one family are not combined: they would
	// undo each other's work, or do the same twice.
	Name        string
	Description string // what it does, for people
	// Needs lists the capabilities that the cluster must have for this fault.
	Needs []host.Capability
	// ExpectedErrors lists substrings of the error-level log lines that the fault explains.
	ExpectedErrors []string
	// MayLoseLeader is true if the cluster may have no leader during the fault. RandomCombinations
	// starts such a fault last, because the others may look for a leader.
	MayLoseLeader bool
	// Exclusive is true if the fault leaves no target for other faults. RandomCombinations does not
	// combine it.
	Exclusive bool
	// Start injects the fault and returns once it is in effect. What it draws
	// from rng decides everything that is up to it. An error wrapping ErrSkipped
	// says that this cluster offers no target.
	Start func(ctx context.Context, c *host.Cluster, rng *rand.Rand) (Fault, error)
}

// Family is the part of the name that says what kind of fault it is.
func (n Nemesis) Family() string {
	family, _, _ := strings.Cut(n.Name, "-")
	return family
}

// A Fault describes a fault that a nemesis has injected, and how to undo it.
type Fault struct {
	Targets []string // names of hosts
	Detail  string   // what was drawn, for people
	// Duration is how long it should last to show what it is meant to, measured by
	// the cluster's own times. 0 is a fault that is over when Stop returns.
	Duration time.Duration
	// Stop takes it back and returns once that was done. It does not wait until
	// the cluster has recovered, which may take the end of other faults.
	Stop func(ctx context.Context) error
}

// All returns every nemesis of one cluster. A new one is added to the list of its family, a new
// family here.
func All() []Nemesis {
	return slices.Concat(
		kills(), powerCuts(), pauses(), restarts(), disks(), recoveries(), members(), duplicates(), partitions(), links(),
		clocks(), stores(), processors(), leaders(), snapshots(), edges(),
	)
}

// Find returns the nemesis of a name. A name with plus signs is a combination.
func Find(name string) (Nemesis, bool) {
	var parts []Nemesis
	known := slices.Concat(All(), wans(), longCuts(), outages(), OverSites())
	for _, n := range All() {
		known = append(known, inRegion(n))
	}
	for part := range strings.SplitSeq(name, "+") {
		i := slices.IndexFunc(known, func(n Nemesis) bool { return n.Name == part })
		if i < 0 {
			return Nemesis{}, false
		}
		parts = append(parts, known[i])
	}
	return Combine(parts...), true
}

// MissingCapability returns why a nemesis cannot run on a cluster, "" if nothing is known to
// be missing.
func (n Nemesis) MissingCapability(c *host.Cluster) string {
	var lacks []string
	for _, need := range n.Needs {
		if why := c.MissingCapability(need); why != "" {
			lacks = append(lacks, why)
		}
	}
	return strings.Join(lacks, "; ")
}

// between draws a span from [least, most).
func between(rng *rand.Rand, least, most time.Duration) time.Duration {
	return least + time.Duration(rng.Int64N(int64(most-least)))
}

// elections is a span in units of what it takes to elect a leader.
func elections(c *host.Cluster, n int) time.Duration {
	return time.Duration(n) * 2 * c.Config().Heartbeat
}
