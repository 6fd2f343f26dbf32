package fsm

import (
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/policy"
)

// The windows of a ledger follow from the policy's cadence, from earlier changes of its time
// zone, and from the key's billing day. They are chosen only when a key opens a window. A window that is
// open keeps its end, so a new billing day takes effect when the key's current window ends.

// nextWindow returns the window that a key's ledger opens at now. prevEnd is the end of the ledger's
// previous window, or 0 if the key has no ledger.
func (p *policyState) nextWindow(billingDay int, prevEnd, now clock.Millis) escrow.Window {
	return p.handover.WindowAfter(p.Cadence, billingDay, max(prevEnd, p.notBefore), now)
}

// latestWindowEnd returns the time by which the windows of all keys that contain t have ended.
func (p *policyState) latestWindowEnd(t clock.Millis) clock.Millis {
	return p.handover.LatestEnd(p.Cadence, t)
}

// acceptsBillingDays reports whether the policy, or one of its further windows, follows the billing
// days of keys.
func (p *policyState) acceptsBillingDays() bool { return p.billingCadence() != nil }

// billingCadence returns the first cadence with billing days among those of the policy and its further windows, or nil.
func (p *policyState) billingCadence() *escrow.Cadence {
	if p.Cadence.BillingDays {
		return &p.Cadence
	}
	if i := slices.IndexFunc(p.Windows, func(w policy.Policy) bool { return w.Cadence.BillingDays }); i >= 0 {
		return &p.Windows[i].Cadence
	}
	return nil
}

// recoveredWindow returns the window in which a key keeps its usage after a recovery. w is the
// policy's recoveryWindow, and end is the end of the key's window before the recovery.
func (p *policyState) recoveredWindow(w escrow.Window, end clock.Millis) escrow.Window {
	if p.handover.HasBillingDays(p.Cadence, w.Start) || p.IsBalance() { // A revoked window must not become a balance.
		w.End = min(w.End+maxPostponement, end) // A restart may have postponed the end, by which refunds name the window.
	}
	return w
}

// continueWindows records a change of the policy that does not restart its windows. p is the policy before
// the change.
func (p *policyState) continueWindows(after *policy.Policy, now clock.Millis) {
	if p.Cadence == after.Cadence {
		return
	}
	p.handover = p.handover.Change(p.Cadence, after.Cadence, now)
	if p.Cadence.BillingDays {
		// Holders may have been told of windows that start today, and later ones must not start earlier.
		p.notBefore = max(p.notBefore, now)
	}
}

func appendHandover(b []byte, h *escrow.Handover) []byte {
	return appendStructs(appendNumbers(b, h.BillingEnd), h.Bridges, func(b []byte, x *escrow.Bridge) []byte {
		return appendNumbers(b, x.Start, x.End, x.NextEnd)
	})
}

func (r *reader) handover() escrow.Handover {
	return escrow.Handover{BillingEnd: clock.Millis(r.uvarint()), Bridges: readStructs(r, escrow.MaxBillingDay, (*reader).bridge)}
}

func (r *reader) bridge() escrow.Bridge {
	x := escrow.Bridge{
		Window: escrow.Window{Start: clock.Millis(r.uvarint()), End: clock.Millis(r.uvarint())}, NextEnd: clock.Millis(r.uvarint()),
	}
	if x.Start >= x.End || x.End > x.NextEnd {
		r.fail("a window around a change of the time zone is empty")
	}
	return x
}
