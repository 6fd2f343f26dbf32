package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
)

// The windows of a ledger follow from the policy's cadence, from earlier changes of its time zone, and from the key's billing period.
// They are chosen when a key opens a window, and a change of the policy does not move the end of a window that is open.

// calendarWindow returns the policy's own window that contains t.
func (p *policyState) calendarWindow(t clock.Millis) escrow.Window {
	return p.handover.At(p.Cadence, t)
}

// windowAt returns the window that contains t for a key with the given billing period, which may be zero.
func (p *policyState) windowAt(period escrow.BillingPeriod, t clock.Millis) escrow.Window {
	return escrow.WindowOfKey(p.Cadence, p.handover, period, t)
}

// nextWindow returns the window that a key's ledger opens at now. prevEnd is the end of the ledger's previous window, or 0 if the key
// has no ledger. The windows of one key never overlap, and a billing period that is about to begin begins now.
func (p *policyState) nextWindow(period escrow.BillingPeriod, prevEnd, now clock.Millis) escrow.Window {
	w := p.windowAt(period, min(now, clock.MaxInstant))
	w.Start = max(min(w.Start, now), prevEnd, p.notBefore)
	return w
}

// latestWindowEnd returns the time by which the windows of all keys that contain t have ended. If a recovered cluster cannot know
// that time, the result is at least escrow.NoEnd.
func (p *policyState) latestWindowEnd(t clock.Millis) clock.Millis {
	if p.HoldNeedsOperator() {
		return max(escrow.NoEnd, t+1)
	}
	return p.calendarWindow(t).End
}

// recoveredWindow returns the window in which a key keeps its usage after a recovery. w is the
// policy's recoveryWindow, and end is the end of the key's window before the recovery.
func recoveredWindow(w escrow.Window, end clock.Millis) escrow.Window {
	if w.End >= escrow.NoEnd { // A billing window keeps its end, and a revoked window must not become a balance.
		w.End = min(w.End, end)
	}
	return w
}

// continueWindows records a change of the policy that does not restart its windows. p is the policy before
// the change.
func (p *policyState) continueWindows(after *policy.Policy, now clock.Millis) {
	p.handover = p.handover.Change(p.Cadence, after.Cadence, now)
	p.notBefore = p.holdAfterChange(after, now)
}

// holdAfterChange returns notBefore after a change of the policy that does not restart its windows. A policy that gets billing periods
// during its recovery hold may have had them in the lost cluster too.
func (p *policyState) holdAfterChange(after *policy.Policy, now clock.Millis) clock.Millis {
	if after.HoldNeedsOperator() && !p.HoldNeedsOperator() && now < p.notBefore {
		return escrow.NoEnd
	}
	return p.notBefore
}

func appendHandover(b []byte, h *escrow.Handover) []byte {
	return appendNumbers(b, h.Start, h.End, h.NextEnd)
}

func (r *reader) handover() escrow.Handover {
	h := escrow.Handover{
		Window: escrow.Window{Start: clock.Millis(r.uvarint()), End: clock.Millis(r.uvarint())}, NextEnd: clock.Millis(r.uvarint()),
	}
	isOrdered := h.Start < h.End && h.End <= h.NextEnd
	if !isOrdered && h != (escrow.Handover{}) {
		r.fail("a window around a change of the time zone is empty")
	}
	return h
}
