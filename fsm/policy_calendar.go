package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/policy"
)

// The windows of a ledger follow from the policy's cadence, and from earlier changes of its time zone. They are chosen only when a
// key opens a window, and a change of the policy does not move the end of a window that is open.

// calendarWindow returns the policy's own window that contains t.
func (p *policyState) calendarWindow(t clock.Millis) escrow.Window {
	return p.handover.At(p.Cadence, t)
}

// nextWindow returns the window that a key's ledger opens at now. prevEnd is the end of the ledger's
// previous window, or 0 if the key has no ledger.
func (p *policyState) nextWindow(prevEnd, now clock.Millis) escrow.Window {
	return p.handover.WindowAfter(p.Cadence, max(prevEnd, p.notBefore), now)
}

// recoveredWindow returns the window in which a key keeps its usage after a recovery. w is the
// policy's recoveryWindow, and end is the end of the key's window before the recovery.
func (p *policyState) recoveredWindow(w escrow.Window, end clock.Millis) escrow.Window {
	if p.NeverResets() { // A revoked window must not become a balance.
		w.End = min(w.End, end)
	}
	return w
}

// continueWindows records a change of the policy that does not restart its windows. p is the policy before
// the change.
func (p *policyState) continueWindows(after *policy.Policy, now clock.Millis) {
	p.handover = p.handover.Change(p.Cadence, after.Cadence, now)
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
