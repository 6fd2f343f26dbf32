package sim

import (
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/deadline"
	"github.com/tkcoord/tkcoord/policy"
)

// Options configure a simulation. Seed, Edges and Disabled determine what happens; Span determines
// only when the simulation ends.
type Options struct {
	Seed     uint64
	Edges    int           // at least 1
	Span     time.Duration // of virtual time
	Disabled DisabledRules // to see that the checks find it
	Trace    io.Writer     // takes the trace as text; nil for none
	// Progress is called once in a virtual minute if it is not nil.
	Progress func(Result)
}

// DisabledRules selects safety rules to switch off, one at a time, to test that the checks detect
// their absence. The zero value keeps all rules.
type DisabledRules struct {
	NoMargin          bool // edges use the whole ttl
	ReadAfterReply    bool // edges count the ttl from when they have the response
	StampBeforeFinish bool // the stamp is read before commands join the batch
	WallClockLeader   bool // stamps are the leader's wall clock
	NoStretch         bool // the clock steps without keeping windows alive
	NoRecovery        bool // a cluster goes on from an older state as if nothing had happened
}

// A Result holds the statistics of a run so far, and its violation, if any.
type Result struct {
	Seed        uint64
	Span        time.Duration // of virtual time
	Hash        uint64        // of the trace
	Events      uint64        // of the queue
	Entries     uint64        // committed
	Exchanges   uint64        // that received a response
	Admissions  uint64        // from leased credits
	Checks      uint64        // strict checks that the owner decided
	Denials     uint64        // by the owner, and repeated by edges
	Waits       uint64        // of checks, for a recall
	Notices     uint64        // of recalls
	Credits     uint64        // admitted
	Leaders     uint64        // elected and past their barrier
	Restores    uint64        // of snapshots
	Steps       uint64        // of the clock
	Digests     uint64        // compared between replicas
	Recoveries  uint64        // of a cluster that was lost
	Faults      uint64
	QuietPhases uint64 // in which all came back to life
	Violation   *Violation
}

// A Violation describes a guarantee that a run broke.
type Violation struct {
	At   time.Duration
	What string
	Tail []string // the newest records of the trace
}

const replicas = 3

// A world is one run. Everything in it belongs to one goroutine.
type world struct {
	opt       Options
	cfg       runConfig
	rnd       *rand.Rand
	now       time.Duration                        // real time, known to nobody in the world
	queue     deadline.Heap[time.Duration, func()] // the events that are scheduled
	trace     trace
	nodes     [replicas]*node
	edges     []*edge
	edgeNamed map[string]*edge
	net       network
	oracle    oracle
	backup    snapshot // of the cluster, at some time
	nextID    uint64   // of proposers and edge processes
	phase     uint64   // changes with each phase, so that the faults of an earlier phase end
	res       Result
	// troubledAt is when the cluster last changed its leader, committed slowly or stepped its clock.
	troubledAt time.Duration
}

// beginning is the civil time at the start of a run, in Unix ms.
const beginning clock.Millis = 1_800_000_000_000

// Run runs a world until its span is over or a promise is broken.
func Run(o Options) Result {
	w := newWorld(o)
	minute := time.Minute
	for w.res.Violation == nil && w.queue.Len() > 0 {
		at, do := w.queue.Pop()
		if at > o.Span {
			break
		}
		w.now = at
		w.res.Events++
		do()
		if w.now >= minute && o.Progress != nil {
			o.Progress(w.result())
			minute += time.Minute
		}
	}
	if w.res.Violation == nil {
		w.now = o.Span
		w.checkAll()
	}
	if w.trace.err != nil {
		w.fail("the trace could not be written: %v", w.trace.err)
	}
	return w.result()
}

func newWorld(o Options) *world {
	w := &world{opt: o, rnd: rand.New(rand.NewPCG(o.Seed, 0x746b73696d))}
	w.res.Seed = o.Seed
	w.cfg = randomConfig(w.rnd, o.Edges)
	w.trace.text = o.Trace
	w.oracle = newOracle(w)
	for i := range w.nodes {
		w.nodes[i] = newNode(w, i)
	}
	w.edgeNamed = make(map[string]*edge)
	for i := range o.Edges {
		w.edges = append(w.edges, newEdge(w, i))
		w.edgeNamed[w.edges[i].name()] = w.edges[i]
	}
	for _, n := range w.nodes {
		n.start()
	}
	w.after(w.cfg.faultsFor, w.beginQuietPhase)
	w.after(w.gap(w.cfg.faultGap), w.nextFault)
	return w
}

// policyOf returns the policy of a name, as it was in the beginning.
func (w *world) policyOf(name string) *policy.Policy {
	return &w.cfg.policies[slices.IndexFunc(w.cfg.policies, func(p policy.Policy) bool { return p.Name == name })]
}

// after schedules do.
func (w *world) after(d time.Duration, do func()) { w.queue.Push(w.now+max(d, 0), do) }

// gap draws from the exponential distribution with a mean, cut at ten times it.
func (w *world) gap(mean time.Duration) time.Duration {
	return time.Duration(min(w.rnd.ExpFloat64(), 10) * float64(mean))
}

// chance is true n times in 10,000.
func (w *world) chance(n int) bool { return n > 0 && w.rnd.IntN(10_000) < n }

// id returns a number that nobody had before.
func (w *world) id() uint64 {
	w.nextID++
	return w.nextID
}

// fail ends the run with a violation. The first one counts.
func (w *world) fail(format string, args ...any) {
	if w.res.Violation == nil {
		w.res.Violation = &Violation{At: w.now, What: fmt.Sprintf(format, args...), Tail: w.trace.tail()}
	}
}

func (w *world) result() Result {
	r := w.res
	r.Span, r.Hash = w.now, w.trace.hash
	return r
}
