package overload

import (
	"fmt"
	"io"
	"time"
)

// The bounds by which a flood is judged. They tell a working cluster from a collapsed one, and
// leave room for a slow or busy machine.
const (
	// wholePart is the part of its calls that must be decided for a load to count as "carried
	// whole", which means that the cluster keeps up with it.
	wholePart = 0.99
	// minLightPart is the part of a light caller's strict checks that must be decided.
	minLightPart = 0.8
	// minOfferedPart is the part of an open-loop flood that must begin on time.
	minOfferedPart = 0.8
	// maxMemory is the resident memory that a node may reach, in bytes. The Helm chart requests as much.
	maxMemory = 512 << 20
	// maxRecovery is how long after the last call of a flood service must be normal again.
	maxRecovery = 10 * time.Second
)

// A result is what was observed during and after one flood.
type result struct {
	flood    flood
	capacity float64 // strict checks per second
	load     *tally

	bystanders *bystanderReport // nil in a run without bystanders
	applyErr   error
	applyTime  time.Duration
	// scarceAllowed counts the allowed checks of one key of scarcePolicy.
	scarceAllowed int

	termBefore, termAfter uint64
	peakMemory            int64 // bytes
	recovered             bool
	recovery              time.Duration
	// failures describes crashes and panics of nodes.
	failures []string
}

// violations describes each way in which the cluster failed the test. The rate of decisions is not
// among them, because it depends on what else the machine is doing.
func (r *result) violations() []string {
	var all []string
	require := func(ok bool, format string, args ...any) {
		if !ok {
			all = append(all, fmt.Sprintf(format, args...))
		}
	}
	wanted := r.flood.times * r.capacity
	require(r.load.offeredRate() >= minOfferedPart*wanted,
		"this machine offered only %.0f of %.0f calls/s, so the run shows nothing; give the nodes a smaller share",
		r.load.offeredRate(), wanted)
	require(r.load.decidedPart() >= 0.9 || r.load.outcomes[shed] > 0, "the cluster did not carry the load, but shed no call")
	require(r.load.outcomes[shedWithoutHint] == 0, "calls were shed without a retry hint")
	require(r.scarceAllowed <= scarceLimit, "%d checks were allowed under a limit of %d", r.scarceAllowed, scarceLimit)

	if b := r.bystanders; b != nil {
		require(b.LockLoss == "", "another caller lost its lock: %s", b.LockLoss)
		require(b.ShareLoss == "", "another caller lost its share: %s", b.ShareLoss)
		require(b.Leased.AllowedPart == 1, "another caller lost its lease")
		require(b.Unary.AllowedPart >= minLightPart, "too few unary checks of a light caller were decided")
		require(b.SDK.AllowedPart >= minLightPart, "too few SDK checks of a light caller were decided")
	}
	require(r.applyErr == nil, "the operator could not apply a policy: %v", r.applyErr)

	require(r.termAfter == r.termBefore, "there was an election: the term went from %d to %d", r.termBefore, r.termAfter)
	require(r.peakMemory <= maxMemory, "a node used %d MiB of memory, want at most %d", r.peakMemory>>20, maxMemory>>20)
	require(r.recovered, "service was not normal %v after the flood", maxRecovery)
	return append(all, r.failures...)
}

func (r *result) print(w io.Writer) {
	fmt.Fprintf(w, "\n=== %s: %s\n", r.flood.name, r.flood.description)
	line := func(label, format string, args ...any) {
		fmt.Fprintf(w, "  %-13s %s\n", label, fmt.Sprintf(format, args...))
	}
	line("flood", "%.0f calls/s offered: %v", r.load.offeredRate(), r.load)
	if r.flood.times > 0 {
		line("decisions", "%.0f/s, %.2f of the capacity", r.load.decisionRate(), r.load.decisionRate()/r.capacity)
	} else {
		line("decisions", "%.0f keys/s", r.load.decisionRate()*batchKeys)
	}
	if b := r.bystanders; b != nil {
		line("busy lease", "%s", b.Leased.Details)
		line("light, unary", "%s", b.Unary.Details)
		line("light, SDK", "%s", b.SDK.Details)
	}
	line("policy apply", "took %.1fs", r.applyTime.Seconds())
	line("peak memory", "%d MiB", r.peakMemory>>20)
	if r.recovered {
		line("recovery", "service was normal after %.1fs", r.recovery.Seconds())
	}
	violations := r.violations()
	for _, v := range violations {
		line("FAILED", "%s", v)
	}
	if len(violations) == 0 {
		line("ok", "all requirements were met")
	}
}
