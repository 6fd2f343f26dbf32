package real

import (
	"fmt"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
)

// A ledger is what the state machine counts of the one budget, without what is
// about one client alone, and the world's own account of the same window.
type ledger struct {
	open           bool          // there is one, of the window below
	called         bool          // in: nothing is leased of it any more, and it ends early
	window         escrow.Window // the newest one of the budget, also when it is forgotten
	capacity, peak escrow.Credits
	adjustments    escrow.Adjustments

	// The account, until the window ends.
	admitted escrow.Credits
	most     escrow.Credits // highest allowance under which something was asked for
	// overshoot is by how much debits may exceed most: one less than the largest debit.
	overshoot escrow.Credits
	// toppedUp sums the operator's top-ups. Resets and refunds have given back between forgivenAtLeast
	// and forgivenAtMost admissions. The two differ if the owner could not know of all admissions.
	toppedUp, forgivenAtLeast, forgivenAtMost escrow.Credits
	// writtenOff is the sum of the credits that the owner has written off although nobody has spent them. It is an upper
	// bound if the account of another crashed holder remained at the time of a write-off.
	writtenOff escrow.Credits
	// The limit was lowered: when the clock reaches due, all leases of before have
	// ended, and no more is admitted than by then, or than the limit. 0 for never.
	due clock.Millis
}

// unopened returns that of a window that is over as the world begins.
func (w *World) unopened() ledger {
	return ledger{window: escrow.Window{Start: w.base() - w.Length, End: w.base()}}
}

func (l *ledger) serialize(f *codec) {
	f.bits(&l.open, &l.called)
	length := l.window.End - l.window.Start
	f.instant(&l.window.Start)
	num(f, &length)
	l.window.End = l.window.Start + length
	nums(f, &l.admitted, &l.most, &l.overshoot)
	f.instant(&l.due)
	if l.open {
		nums(f, &l.capacity, &l.peak)
	}
	if f.w.KeyChanges > 0 {
		nums(f, &l.adjustments.ToppedUp, &l.adjustments.Forgiven, &l.toppedUp, &l.forgivenAtLeast, &l.forgivenAtMost)
	}
}

// isLive reports whether the state machine has a ledger whose window has not ended.
func (l *ledger) isLive(s *state) bool { return l.open && s.now < l.window.End }

// allowance returns the bounds, by the world's account, of the key's limit plus its adjustments now.
func (l *ledger) allowance(s *state) (least, most escrow.Credits) {
	switch limit := s.keyLimit(); {
	case s.operator.asked.blocked:
		return 0, 0
	case s.now >= l.window.End:
		return limit, limit
	default:
		return limit + l.toppedUp + l.forgivenAtLeast, limit + l.toppedUp + l.forgivenAtMost
	}
}

// clearAccount begins the account of a new window.
func (l *ledger) clearAccount() {
	l.admitted, l.most, l.overshoot, l.due = 0, 0, 0, 0
	l.toppedUp, l.forgivenAtLeast, l.forgivenAtMost, l.writtenOff = 0, 0, 0, 0
}

// normalise: the account of a window that is over cannot be added to, admit
// objects before it counts.
func (l *ledger) normalise(s *state) {
	if s.now >= l.window.End {
		l.clearAccount()
	}
}

// show puts the ledger into an image, without holders.
func (l *ledger) show(s *state, img *fsm.Image) *fsm.BudgetImage {
	img.Budgets = sized(img.Budgets, 1)
	b := &img.Budgets[0]
	*b = fsm.BudgetImage{BudgetState: fsm.BudgetState{Key: budgetKey, Holders: b.Holders[:0]}, PolicyID: policyID}
	if l.open {
		b.Exists, b.Policy, b.Window, b.Capacity, b.Peak = true, policyName, l.window, l.capacity, l.peak
		b.Adjustments = l.adjustments
		if !l.called {
			b.MaxLeaseTTL = escrow.Cadence{Kind: escrow.Fixed, Period: s.policy.length}.MaxLeaseTTL(s.w.MaxLeaseTTL)
		}
	}
	return b
}

func (l *ledger) take(b *fsm.BudgetImage) {
	l.called, l.adjustments = false, b.Adjustments
	l.open = b.Exists
	if b.Exists {
		l.called = b.MaxLeaseTTL == 0
		l.window, l.capacity, l.peak = b.Window, b.Capacity, b.Peak
	}
}

// progress reports what ran back or was forgotten since the ledger was as it was
// before the newest entry.
func (l *ledger) progress(s *state, was *ledger) error {
	over := s.now >= l.window.End
	switch {
	case was.open && s.was.now < was.window.End && !over && !l.open:
		return fmt.Errorf("Monotone: the ledger of %s is forgotten at %d", s.span(was.window), s.rel(s.now))
	case !l.open || was.open && l.window == was.window:
		return nil
	case was.open && l.window.Start == was.window.Start && (l.window.End > was.window.End || l.called):
		return nil
	case was.called: // it ended with its last credits
	case l.window.Start < was.window.End:
		return fmt.Errorf("Monotone: window %s after %s", s.span(l.window), s.span(was.window))
	}
	l.clearAccount()
	return nil
}

// recordRequest records that credits were requested under the allowance in force.
func (l *ledger) recordRequest(s *state) {
	_, most := l.allowance(s)
	l.most = max(l.most, most)
}

// admit counts a unit that was admitted now in the window that starts at start,
// and reports if that breaks G1: if the window has ended at its owner, or if more
// than its limit was admitted.
func (l *ledger) admit(s *state, start clock.Millis) error {
	end := l.window.End
	if start != l.window.Start {
		return fmt.Errorf("G1: admitted in the window from %d, the newest is %s", s.rel(start), s.span(l.window))
	}
	if s.now >= end {
		return fmt.Errorf("G1: admitted in %s when the owner was at %d", s.span(l.window), s.rel(s.now))
	}
	for i := range s.pending {
		if at := s.pending[i].stamp; at >= end {
			return fmt.Errorf("G1: admitted in %s when a stamp %d had been made", s.span(l.window), s.rel(at))
		}
	}
	if s.leader >= 0 {
		if at := s.leading(); at >= end {
			return fmt.Errorf("G1: admitted in %s when the leader's clock showed %d", s.span(l.window), s.rel(at))
		}
	}
	l.admitted++
	if l.admitted > l.most+l.overshoot {
		return fmt.Errorf("G1: %d admitted in %s with limit %d", l.admitted, s.span(l.window), l.most)
	}
	return nil
}

// check reports if more is out than a ledger may give.
func (l *ledger) check(out escrow.Credits) error {
	if l.open && (out > l.peak || l.capacity > l.peak) {
		return fmt.Errorf("Σ(granted−returned) %d and capacity %d must not exceed the peak %d", out, l.capacity, l.peak)
	}
	return nil
}

func (l *ledger) describe(s *state, b *strings.Builder) {
	if !l.open {
		b.WriteString(" no ledger")
		return
	}
	b.WriteString(" " + s.span(l.window))
	if l.called {
		b.WriteString(" revoked")
	}
	if l.admitted > 0 {
		fmt.Fprintf(b, " admitted=%d", l.admitted)
	}
	if l.adjustments != (escrow.Adjustments{}) {
		fmt.Fprintf(b, " topped up=%d forgiven=%d", l.adjustments.ToppedUp, l.adjustments.Forgiven)
	}
}

// describe writes an allotment as granted−returned/used.
func describe(a escrow.Allotment) string {
	if a.Returned > 0 {
		return fmt.Sprintf("%d-%d/%d", a.Granted, a.Returned, a.Used)
	}
	return fmt.Sprintf("%d/%d", a.Granted, a.Used)
}
