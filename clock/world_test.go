package clock

import (
	"fmt"
	"math/rand/v2"
)

// A world simulates a cluster with adversarial clocks. Nodes take turns as leader, stamp entries,
// lose some of them, and apply the others late. Real time t is in nanoseconds, and no simulated
// process can observe it.
//
// The fields of rules disable the assumptions of the proofs one at a time.
type world struct {
	rates   Rates
	rules   rules
	rnd     *rand.Rand
	t       int64
	nodes   []node
	holders []oscillator
	leader  int
	term    int
	pending []entry // stamped by the leader, not committed
	log     []entry // committed

	// The state machine, and the windows it grants from.
	now, start, end Millis
	longest, period Millis
	leases          []lease // of windows that have not ended
	// line is the minimum of now − (1+σ)(1+ρ)·t over the log, in ns, not counting steps.
	line   float64
	broken string // the first violation
}

// rules has one switch for each detail on which the proofs rely. Each switch introduces a fault, so
// the zero value is the correct protocol.
type rules struct {
	noteBeforeStamp   bool // a sample's reading is from before the stamp was made
	noBarrier         bool // a leader starts before it has applied what is committed
	naiveSteer        bool // a change of slew also changes the fraction already run
	noMargin          bool // holders use the whole TTL
	readAfterReply    bool // holders measure the TTL from when the response arrives
	stampBeforeFinish bool // the stamp is read before requests join the batch
	noStretch         bool // a step does not keep windows alive
	wholeMillisecond  bool // owners grant ttl = end − stamp, without the resolution
	oldStamps         bool // a leader stamps no less than it did in an earlier term
}

// An oscillator is the monotonic clock of one process. Its rate is within ±ρ of
// real time and changes now and then.
type oscillator struct {
	t, reading int64 // when the current rate took effect
	ppm        int64
}

func (o *oscillator) at(t int64) Nanos {
	return Nanos(o.reading + (t-o.t)/million*(million+o.ppm) + (t-o.t)%million*(million+o.ppm)/million)
}

type node struct {
	oscillator
	source  Source
	applied int    // the number of log entries applied
	stamped Millis // the latest stamp that this node made
}

type entry struct {
	stamp     Millis
	t         int64   // real time of the stamp
	seen      []Nanos // what the holders' clocks showed then
	requester int     // the requesting holder, or -1
	sent      Nanos   // the holder's clock before it sent the request
	step      Millis  // if positive, the instant to which the clock steps

	now Millis // the state machine's clock after it
}

// A lease is a grant that is usable until deadline on the holder's clock. Its window ends at end on
// the owner's clock.
type lease struct {
	holder   int
	deadline Nanos
	end      Millis
}

func newWorld(seed uint64, rates Rates, r rules) *world {
	w := &world{
		rates: rates, rules: r, rnd: rand.New(rand.NewPCG(seed, 1)),
		nodes: make([]node, 3), holders: make([]oscillator, 2), line: 1e300,
		longest: 800, period: 300,
	}
	for i := range w.nodes {
		w.nodes[i].oscillator = oscillator{reading: w.rnd.Int64N(1e12)}
	}
	for i := range w.holders {
		w.holders[i] = oscillator{reading: w.rnd.Int64N(1e12)}
	}
	w.drift()
	w.end = w.period
	w.stamp(1, -1, 0, 0) // an entry that everybody applies
	w.commit(1)
	w.elect(0)
	return w
}

// fail records the first violation.
func (w *world) fail(format string, args ...any) {
	if w.broken == "" {
		w.broken = fmt.Sprintf("at %d ns: ", w.t) + fmt.Sprintf(format, args...)
	}
}

// pass advances real time, usually by a small amount.
func (w *world) pass() {
	w.t += w.rnd.Int64N(1 + 1e6<<w.rnd.IntN(9))
}

// drift gives every clock a new rate, mostly an extreme one.
func (w *world) drift() {
	change := func(o *oscillator) {
		if w.rnd.IntN(3) == 0 {
			return
		}
		o.reading, o.t = int64(o.at(w.t)), w.t
		rho := int64(w.rates.Drift)
		o.ppm = [...]int64{-rho, rho, w.rnd.Int64N(2*rho+1) - rho}[w.rnd.IntN(3)]
	}
	for i := range w.nodes {
		change(&w.nodes[i].oscillator)
	}
	for i := range w.holders {
		change(&w.holders[i])
	}
}

// stamp adds an entry with the stamp c to the pending entries.
func (w *world) stamp(c Millis, requester int, sent Nanos, step Millis) {
	e := entry{stamp: c, t: w.t, requester: requester, sent: sent, step: step}
	for i := range w.holders {
		e.seen = append(e.seen, w.holders[i].at(w.t))
	}
	w.pending = append(w.pending, e)
}

// read returns the leader's clock.
func (w *world) read() Millis {
	n := &w.nodes[w.leader]
	c := n.source.At(n.at(w.t))
	if w.rules.oldStamps {
		c = max(c, n.stamped)
	}
	n.stamped = max(n.stamped, c)
	return c
}

// commit appends the first n pending entries to the log and executes them.
func (w *world) commit(n int) {
	for _, e := range w.pending[:n] {
		w.execute(&e)
		w.log = append(w.log, e)
	}
	w.pending = append([]entry(nil), w.pending[n:]...)
}

// apply lets a node catch up by up to n entries.
func (w *world) apply(i, n int) {
	p := &w.nodes[i]
	for ; n > 0 && p.applied < len(w.log); n-- {
		e := w.log[p.applied]
		p.applied++
		at := p.at(w.t)
		if w.rules.noteBeforeStamp {
			at = p.at(max(0, e.t-50e6))
		}
		p.source.RecordApplied(e.now, at)
	}
}

// elect makes node i the leader. The previous leader's pending entries are lost.
func (w *world) elect(i int) {
	w.pending = nil
	w.nodes[w.leader].source.BecomeFollower()
	w.leader, w.term = i, w.term+1
	if !w.rules.noBarrier {
		w.apply(i, len(w.log))
	}
	w.nodes[i].source.BecomeLeader()
}

// ask simulates a lease request: the holder reads its clock, the request travels to the leader, and
// the leader stamps it.
func (w *world) ask() {
	h := w.rnd.IntN(len(w.holders))
	early := w.read()
	if w.rules.stampBeforeFinish {
		w.pass()
	}
	sent := w.holders[h].at(w.t)
	if w.rnd.IntN(3) > 0 {
		w.pass()
	}
	c := w.read()
	if w.rules.stampBeforeFinish {
		c = early
	}
	w.stamp(c, h, sent, 0)
}

// steer steers the leader's clock towards an arbitrary wall clock.
func (w *world) steer() {
	n := &w.nodes[w.leader]
	lag := Millis(w.rnd.Int64N(2_000_001) - 1_000_000)
	before := n.source.At(n.at(w.t))
	if w.rules.naiveSteer {
		naiveSteer(&n.source, lag, w.rates.Slew, n.at(w.t))
	} else {
		n.source.Steer(lag, w.rates.Slew, n.at(w.t))
	}
	if after := n.source.At(n.at(w.t)); after != before && !w.rules.naiveSteer {
		w.fail("Steer moved the clock from %d to %d", before, after)
	}
}

// run performs n random actions.
func (w *world) run(n int) {
	for range n {
		w.pass()
		term, before := w.term, w.read()
		switch w.rnd.IntN(12) {
		case 0, 1, 2, 3:
			w.ask()
		case 4:
			w.stamp(w.read(), -1, 0, 0)
		case 5, 6:
			w.commit(w.rnd.IntN(len(w.pending) + 1))
		case 7:
			w.apply(w.rnd.IntN(len(w.nodes)), 1+w.rnd.IntN(8))
		case 8, 9:
			w.steer()
		case 10:
			w.drift()
		case 11:
			w.rare()
		}
		if now := w.read(); now < before && term == w.term && !w.rules.naiveSteer {
			w.fail("the leading clock ran back from %d to %d", before, now)
		}
	}
}

func (w *world) rare() {
	switch w.rnd.IntN(4) {
	case 0:
		w.commit(w.rnd.IntN(len(w.pending) + 1))
		w.elect(w.rnd.IntN(len(w.nodes)))
	case 1:
		c := w.read()
		w.stamp(c, -1, 0, c+Millis(w.rnd.Int64N(2000)))
	}
}
