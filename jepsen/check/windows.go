package check

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/policy"
)

// countName returns the name under which the windows of a policy are kept: its prefix if it has one, and
// otherwise its own name. The oracle requires that the policies of one prefix have the same period, and that
// the one whose name is the prefix outlasts the others. All workloads meet these conditions.
func countName(p *policy.Policy) string { return p.CounterName() }

// countOf returns the budget in whose windows the requests for a key of a policy are counted.
func countOf(p *policy.Policy, key string) history.Budget {
	return history.Budget{Policy: countName(p), Key: key}
}

// A WindowID identifies one window of one budget. No two windows of a budget start at the same
// time, even if its policy changes, unless a recovery set the clock back.
type WindowID struct {
	history.Budget
	Start      clock.Millis
	Recoveries int // how many recoveries were before it
}

// A Window is one window of a budget, reconstructed from the log.
type Window struct {
	WindowID
	End     clock.Millis   // on the cluster clock, stretched as the log says
	Peak    escrow.Credits // the largest limit plus adjustments in force while it ran
	Holders map[escrow.HolderID]escrow.Allotment
	// What checks and debits took, and what was given away for the rest of the window.
	Taken, Given escrow.Credits
	// Debt is the part of Taken by which debits have crossed their limits.
	Debt escrow.Credits
	// ToppedUp and Forgiven sum the top-ups, and what resets and refunds have given back.
	ToppedUp, Forgiven escrow.Credits
	OpenedAt           uint64       // index
	Opened             history.Time // when that was appended
	// EndedAt is the first entry after the end, and Ended when it was appended
	// at the latest; 0 and Never while there is none.
	EndedAt uint64
	Ended   history.Time
	// Loaded: it began in a gap of the log. Partial: it ended in one, so Holders
	// may be too small.
	Loaded, Partial bool
	// takenInGap is Taken as of the snapshot from which a Loaded window is known. It includes the usage
	// of the holders that left the ledger before that snapshot, who are not in Holders.
	takenInGap escrow.Credits
	// Continues is a window that was lost before it had ended, if this one began within it.
	Continues *Window
	// guessed: no response has given the start yet.
	guessed bool
	// The maximum lease TTL of the window, and whether it was revoked: nothing is leased
	// of it any more, and it ends when nobody can spend what was.
	maxLeaseTTL clock.Millis
	draining    bool
	// owed has the recall notices that holders have not answered. It is nil before the first notice.
	owed map[escrow.HolderID]*notice
	// left has the holders that have left the ledger. They stay in Holders.
	left map[escrow.HolderID]bool
	// leaseEnds has the time at which each holder's lease ends at the earliest, or 0 while that is unknown.
	// A holder that has left with unspent credits was written off.
	leaseEnds map[escrow.HolderID]clock.Millis
}

// recordLeave notes that a holder has left the ledger, or was written off.
func (w *Window) recordLeave(h escrow.HolderID) {
	if w.left == nil {
		w.left = make(map[escrow.HolderID]bool)
	}
	w.left[h] = true
}

// needsStretch reports whether a clock step must extend the window, because a holder that has not left
// or a Fleet client has credits of it.
func (w *Window) needsStretch() bool {
	for h, a := range w.Holders {
		if a.Granted > a.Returned && !w.left[h] {
			return true
		}
	}
	return w.Given > 0
}

// Outstanding returns the credits of the window that were granted or taken, and not returned.
func (w *Window) Outstanding() escrow.Credits { return w.Taken + w.leased() }

// adjustments returns what top-ups, resets and refunds add to the key's limit in the window.
func (w *Window) adjustments() escrow.Credits { return w.ToppedUp + w.Forgiven }

// spent returns the credits of the window that are known to be used, or that can never come back.
func (w *Window) spent() escrow.Credits {
	n := w.Taken + w.Given
	for h, a := range w.Holders {
		n += a.Used
		if w.left[h] {
			n += a.Unspent()
		}
	}
	return n
}

// leased returns the outstanding credits that strict checks have not taken.
func (w *Window) leased() (out escrow.Credits) {
	out = w.Given
	for _, a := range w.Holders {
		out += a.Granted - a.Returned
	}
	return out
}

// spendable reports whether somebody has credits that he did not spend.
func (w *Window) spendable() bool {
	for h, a := range w.Holders {
		if a.Unspent() > 0 && !w.left[h] {
			return true
		}
	}
	return w.Given > 0
}

// revokeWindows ends the windows of a policy as a corrected period does.
func (b *oracle) revokeWindows(policy string, now clock.Millis) {
	for budget, w := range b.open {
		if budget.Policy != policy || w.draining || w.Given > 0 {
			continue
		}
		end := max(now, w.Start+1)
		if w.spendable() {
			end = now + w.maxLeaseTTL + clock.Resolution
		}
		w.End, w.draining = min(w.End, end), true
		b.soonest = min(b.soonest, w.End)
	}
}

// endIfDrained ends a revoked window if a lease request reports its last credits as spent or
// returned.
func (b *oracle) endIfDrained(w *Window, e *effect, a *fsm.LeaseRequest) {
	if h, known := w.Holders[e.result.Session]; known && a.Window == w.Start {
		h.Used, h.Returned = max(h.Used, a.Used), max(h.Returned, a.Returned)
		w.Holders[e.result.Session] = h
	}
	if !w.spendable() {
		w.End = e.now
		b.soonest = min(b.soonest, w.End)
		b.expireWindows(e.now, e.index, e.at)
	}
}

// expireWindows closes the windows that are over at now.
func (b *oracle) expireWindows(now clock.Millis, index uint64, at history.Time) {
	if now < b.soonest {
		return
	}
	b.soonest = clock.MaxInstant
	for budget, w := range b.open {
		if w.End > now {
			b.soonest = min(b.soonest, w.End)
			continue
		}
		w.EndedAt, w.Ended = index, at
		b.closed = append(b.closed, w)
		delete(b.open, budget)
	}
	b.expireLostWindows(now, index, at)
	b.expireTerms(now, index, at)
}

// applyClockStep checks that a step of the clock to a new time stretched each window with credits out as
// it had to, and takes over the new ends.
func (b *oracle) applyClockStep(before, to clock.Millis, v *fsm.View, at Problem) {
	for i := range b.lost {
		b.lost[i].until += to - before
	}
	b.stepTerms(before, to)
	b.stepLeases(before, to)
	want := make(map[history.Budget]clock.Millis)
	for budget, w := range b.open {
		left := w.End - before
		if !w.draining {
			left = min(left, w.maxLeaseTTL)
		}
		if left > 0 && w.needsStretch() {
			want[budget] = max(w.End, to+left)
		}
	}
	v.Budgets(func(s fsm.BudgetState) bool {
		budget := history.Budget{Policy: s.Policy, Key: s.Key}
		w := b.open[budget]
		if w != nil && w.Start < s.Window.Start && b.leftBehind(w, to) {
			delete(want, budget) // its last credits were used or returned by a later command of the entry
		}
		if w == nil || w.Start != s.Window.Start {
			return true
		}
		if end, ok := want[budget]; ok && s.Window.End < end {
			at.Budget = budget.String()
			b.clock.add(at, "the step from %d to %d leaves window %v, with credits out, to end before %d", before, to, s.Window, end)
		}
		w.End = s.Window.End
		delete(want, budget)
		return true
	})
	for budget, end := range want {
		at.Budget = budget.String()
		b.clock.add(at, "the step from %d to %d drops a window with credits out that must last until %d", before, to, end)
	}
}

// load takes over the policies and windows of a state that was not replayed.
func (b *oracle) load(m *fsm.Machine) {
	before := b.open
	b.maxLeaseTTL, b.open = m.Settings().MaxLeaseTTL, make(map[history.Budget]*Window)
	b.loseTerms(m.Now())
	clear(b.limits)
	clear(b.policy)
	_, policies := m.Policies()
	for i := range policies {
		b.limits[policies[i].Name] = policies[i].Limit
		b.policy[policies[i].Name] = policies[i].Policy
	}
	b.slots, b.keys.records = newSlotOracle(), keyRecordsOf(m)
	b.hasGap, b.recalls.sessionIdle = true, m.Settings().SessionIdle
	m.Freeze().Budgets(func(s fsm.BudgetState) bool {
		if s.Window.End <= m.Now() {
			return true
		}
		w := &Window{
			WindowID: WindowID{history.Budget{Policy: s.Policy, Key: s.Key}, s.Window.Start, b.recoveries}, End: s.Window.End,
			Peak: s.Peak, OpenedAt: m.Index(), Ended: history.Never, Loaded: true, maxLeaseTTL: s.MaxLeaseTTL, draining: s.MaxLeaseTTL == 0,
			Taken: s.Taken + s.Debt, Debt: s.Debt, takenInGap: s.Taken, Given: s.Untracked,
			ToppedUp: s.ToppedUp, Forgiven: s.Forgiven, Holders: make(map[escrow.HolderID]escrow.Allotment),
		}
		for _, h := range s.Holders {
			w.Holders[h.Holder] = h.Allotment
			w.extendLease(h.Holder, h.LeaseEnd)
		}
		if old := before[w.Budget]; old != nil && old.Start == w.Start {
			delete(before, w.Budget)
		}
		b.addWindow(w)
		return true
	})
	b.loadTenantUsage(m)
	for _, w := range before {
		w.Partial = true
		b.closed = append(b.closed, w)
	}
}
