package region

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A strategy without fixed windows leases pending units; see docs/decisions/pending-units.md. The
// window of such an escrow is the region's term at its parent, on the parent's clock. The parent
// charges the region's unspent credits when the term expires, and only a lease request for the key
// extends the term. So a clock sample does not renew such an escrow. Each grant gives it a
// deadline, as it would an edge's lease, and the root's clock plays no part.

// pendingRetention is for how many ms after the parent's last reply a region keeps an escrow of
// pending units. The limit does not depend on it; see ParentState.ForgottenStart.
const pendingRetention = 2 * escrow.MaxPendingLease

// Refill is what the parent reports about a key whose strategy has no fixed windows. All fields are
// in ms, and all are 0 for other strategies.
type Refill struct {
	// RefillTime is the time in which the strategy gives back a whole limit, and ResetAfter is the
	// time from the parent's reply until the key would have its whole limit again.
	RefillTime, ResetAfter clock.Millis
	// ReportWithin is how soon the parent wants to learn of a spent credit.
	ReportWithin clock.Millis
}

// IsPending reports whether the credits are pending units.
func (r Refill) IsPending() bool { return r.ReportWithin > 0 }

// HolderReportDelay returns within how many ms the region's holders should report a spent credit.
// The region may take as long again to pass the report on.
func (r Refill) HolderReportDelay() clock.Millis { return max(r.ReportWithin/2, escrow.MinReportDelay) }

// AcceptsAsFirst reports whether the region may create an escrow from g, a grant for a key that has
// none. It must refuse pending units of a term that it may have forgotten, because it could have
// spent them already.
func (p *ParentState) AcceptsAsFirst(g *Grant) bool {
	return !g.IsPending() || g.Window.Start > p.ForgottenStart
}

// Forget must be called when the region removes an escrow that has expired.
func (p *ParentState) Forget(e *Escrow) {
	if e.IsPending() && e.Granted > 0 {
		p.ForgottenStart = max(p.ForgottenStart, e.Window().Start)
	}
}

// applyPendingGrant implements ApplyGrant for pending units.
func (e *Escrow) applyPendingGrant(in *Inputs, g *Grant) {
	switch {
	case e.precedes(g.Window):
		// The previous term has expired, and the parent has charged all of its unspent credits.
		*e = Escrow{Ledger: escrow.Open(g.Window, escrow.MaxCredits)}
	case g.Window.Start < e.Window().Start, g.Granted < e.Granted:
		// The response is older than one that was applied. Its TTL may not cover the later credits.
		return
	}
	e.ExtendWindow(g.Window.End)
	e.Granted, e.Upstream = g.Granted, g.Upstream
	e.PolicyVersion, e.LastReplyAt = in.Parent.Root.PolicyVersion, in.Now
	e.LeaseLength, e.RaftTerm, e.SentAt = min(g.TTL, escrow.MaxPendingLease), in.Parent.Term, in.Parent.SentAt
}

// offerPending implements Offer for pending units.
func (e *Escrow) offerPending(in *Inputs) (Offer, error) {
	if e.IsRecalled() {
		e.Return()
	}
	o, parent := Offer{escrow: e}, in.Parent
	if e.RaftTerm == in.Term && !parent.Removed {
		o.TTL = min(max(0, e.LeaseLength-parent.Root.Rates.MaxElapsed(in.Now-e.SentAt)), in.MaxLeaseTTL)
	}
	switch {
	case o.TTL > 0:
		o.Available = e.Free()
	case !e.IsRecalled() || parent.Unreachable:
		return o, parent.NoEscrowError()
	}
	return o, nil
}

// ChargeExpired removes the account of a holder whose lease of pending units has expired. Its
// unspent credits count as spent from now on, because the holder may have spent them. ChargeExpired returns their number.
func (e *Escrow) ChargeExpired(h escrow.HolderID) (unspent escrow.Credits) {
	totals := e.Drop(h)
	e.Take(totals.Granted - totals.Returned)
	return totals.Unspent()
}
