package sim

import (
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// An oracle observes the simulation from outside and knows the real time. It records every
// admission by budget and window, the time at which each window ended at its owner, and the
// committed log.
type oracle struct {
	w         *world
	log       []*entry  // committed, without those that all replicas have left behind
	first     uint64    // index of log[0]
	now       millis    // the cluster clock after the newest committed entry
	open      []*window // of each budget, nil if none
	soonest   millis    // when the first of them ends
	digests   map[uint64]string
	digestIdx []uint64 // the same, oldest first
	newest    time.Duration
	// newestClock is the latest that the cluster clock showed anybody: also in stamps of
	// entries that were never committed.
	newestClock millis
	generation  uint64
	sessions    map[*edge]session
	// betweenSteps is true while the results between two clock steps of one entry are recorded.
	betweenSteps bool
	recovery
}

type millis = clock.Millis

// A window of one budget.
type window struct {
	budget     int
	generation uint64 // of the cluster
	start, end millis
	peak       escrow.Credits // highest limit in force
	admitted   escrow.Credits
	last       time.Duration // newest admission from a lease
	granted    bool          // somebody was granted something: before, it may yet become another window
	guessed    bool          // only strict checks have used it, and they do not tell its start
	holders    []holding
	closed     bool
	closedAt   time.Duration // when the first stamp that ended it was made
}

const forever = clock.MaxInstant + 1

func newOracle(w *world) oracle {
	return oracle{
		w: w, first: 1, open: make([]*window, len(w.cfg.keys)), soonest: forever, digests: make(map[uint64]string),
		sessions: make(map[*edge]session),
	}
}

// recordCommit compares an entry with the one that others applied at its index. It
// reports whether this is the first time that somebody applies it.
func (b *oracle) recordCommit(index uint64, e *entry) (first bool) {
	next := b.first + uint64(len(b.log))
	switch {
	case index == next:
		b.log = append(b.log, e)
		b.w.res.Entries++
		return true
	case index > next:
		b.w.fail("entry %d is applied before %d", index, next)
	case index >= b.first && b.log[index-b.first] != e:
		b.w.fail("replicas applied different entries at %d", index)
	}
	return false
}

// recordResults takes over what the first replica to execute an entry found.
func (b *oracle) recordResults(n *node, e *entry, out fsm.Outcome) {
	if out.Now < b.now || e.made < b.newest {
		b.w.fail("entry %d: the cluster clock ran back from %d to %d", out.Index, b.now, out.Now)
	}
	if b.w.now-e.made > promptly || out.Stepped {
		b.w.troubledAt = b.w.now
	}
	now := max(b.now, e.stamp) // until a command of the entry steps the clock
	b.now, b.newest, b.newestClock = out.Now, e.made, max(b.newestClock, out.Now)
	if b.generation == 0 {
		b.generation = n.machine.Generation() // it was bootstrapped
	}
	b.closeUntil(e.stamp, e.made)
	for i, c := range e.calls {
		if c.stepTo > now {
			now, b.stepped = c.stepTo, b.stepped+c.stepTo-now
			b.betweenSteps = now < out.Now
			b.recordHolds(n.machine)
			b.recordClockStep(n)
		}
		if c.check != nil {
			b.recordDecision(c.check, &out.Results[i], now, e)
		}
		if res := &out.Results[i]; c.request != nil && res.Err == nil {
			b.sessions[c.edge] = session{res.Session, now - b.stepped}
		}
		for j := range out.Results[i].Leases {
			a := &out.Results[i].Leases[j]
			if a.Err != nil || a.Granted == 0 && a.Window.Start == b.at {
				continue // The policy is unknown, or on hold, or as good as that.
			}
			b.observeWindow(c.budgets[j], a.Window, a.Granted, a.Limit, e).recordTotals(c, j, out.Results[i].Session, a, now-b.stepped)
		}
	}
	if out.Stepped {
		b.w.res.Steps++
		b.recordHolds(n.machine)
		b.closeUntil(out.Now, e.made)
	}
	const kept = 1 << 14
	if len(b.log) >= 2*kept {
		drop := len(b.log) - kept
		b.log = append([]*entry(nil), b.log[drop:]...)
		b.first += uint64(drop)
	}
}

// finalEnd returns the end that the oracle knows for the window of a budget, given the end in a response.
// They differ only between two steps of one entry, because the oracle reads the ends after the entry.
func (b *oracle) finalEnd(id int, end millis) millis {
	if o := b.open[id]; b.betweenSteps && o != nil && !o.closed {
		return max(end, o.end)
	}
	return end
}

// admitStrictly counts a strict check that the owner allowed at the cluster time now. The check counts
// whether or not its response arrives.
func (b *oracle) admitStrictly(id int, cost escrow.Credits, d *strategy.Decision, now millis, e *entry) {
	in, known := escrow.Window{Start: now, End: b.finalEnd(id, millis(d.ResetAt))}, false
	if o := b.open[id]; o != nil && !o.closed && o.end == in.End {
		in.Start, known = o.start, true
	}
	o := b.observeWindow(id, in, cost, escrow.Credits(d.Limit), e)
	o.guessed = o.guessed || !known
	b.w.record("take", id, int64(o.start), int64(cost), d.Remaining)
	b.count(o, cost)
}

// observeWindow opens the window that a response is about, or compares it with what is
// known. granted is the number of credits that the response gives out.
func (b *oracle) observeWindow(id int, in escrow.Window, granted, limit escrow.Credits, e *entry) *window {
	switch {
	case granted > 0 && b.now < b.opens[b.w.cfg.keys[id].policy]:
		b.w.fail("budget %d: %d are granted at %d, and nothing should be since the recovery at %d", id, granted, b.now, b.at)
	case granted > 0 && b.barred != nil && in.Start < b.barred[id]:
		b.w.fail("budget %d: a window begins at %d, where one of the lost cluster goes on until %d", id, in.Start, b.barred[id])
	}
	o := b.open[id]
	in.End = b.finalEnd(id, in.End)
	if o != nil && o.guessed && in.Start < o.start && in.End >= o.end {
		o.start, o.guessed = in.Start, false
	}
	if o != nil && o.start != in.Start {
		if in.Start < o.end && o.granted {
			b.w.fail("budget %d: a window begins at %d, inside [%d, %d)", id, in.Start, o.start, o.end)
		}
		b.close(o, e.made)
		o = nil
	}
	if o == nil {
		o = &window{budget: id, generation: b.generation, start: in.Start, end: in.End}
		b.open[id] = o
	}
	if in.End < o.end {
		b.w.fail("budget %d: window %d ended at %d and now at %d", id, o.start, o.end, in.End)
	}
	o.granted = o.granted || granted > 0
	o.end = in.End
	o.peak = max(o.peak, limit)
	b.soonest = min(b.soonest, o.end)
	return o
}

// closeUntil closes the windows that a stamp made at a real instant ended.
func (b *oracle) closeUntil(stamp millis, made time.Duration) {
	if stamp < b.soonest {
		return
	}
	b.soonest = forever
	for _, o := range b.open {
		switch {
		case o == nil || o.closed:
		case o.end <= stamp:
			b.close(o, made)
		default:
			b.soonest = min(b.soonest, o.end)
		}
	}
	b.closeLost(stamp, made)
}

// close ends a window. Lemma 2: nothing was admitted since.
func (b *oracle) close(o *window, made time.Duration) {
	if o.closed {
		return
	}
	o.closed, o.closedAt = true, made
	b.w.record("close", o.budget, int64(o.start), int64(o.admitted), int64(made))
	if o.last > 0 && o.last >= made {
		b.w.fail("budget %d: a credit of window [%d, %d) was admitted %v after the stamp that ended it (Lemma 2)",
			o.budget, o.start, o.end, o.last-made)
	}
}

// recordClockStep reads the ends of the live windows after a step.
func (b *oracle) recordClockStep(n *node) {
	ends := make(map[string]escrow.Window)
	n.machine.Freeze().Budgets(func(s fsm.BudgetState) bool {
		ends[s.Policy+"\x00"+s.Key] = s.Window
		return true
	})
	for id, o := range b.open {
		if o == nil || o.closed {
			continue
		}
		k := b.w.cfg.keys[id]
		if s, ok := ends[k.policy+"\x00"+k.key]; ok && s.Start <= o.start && (s.Start == o.start || o.guessed) {
			o.end = max(o.end, s.End)
		}
	}
}

// windowOf returns the window that begins at start, or nil if another one has begun since. A
// response of a lost cluster may arrive late.
func (b *oracle) windowOf(id int, start millis, generation uint64) *window {
	if o := b.open[id]; o != nil && o.start == start && o.generation == generation {
		return o
	}
	for _, o := range slices.Concat(b.lost, b.overlapping) {
		if o.budget == id && o.start == start && o.generation == generation {
			return o
		}
	}
	return nil
}
