package region

import (
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// Inputs are the state of a region, apart from the Escrow, when it applies one command.
type Inputs struct {
	Parent *ParentState
	// MaxLeaseTTL is the maximum TTL of a lease that this cluster grants under the policy, in ms.
	MaxLeaseTTL clock.Millis
	// Term and Now are the Raft term of the log entry, and the region's clock.
	Term uint64
	Now  clock.Millis
}

// A Grant is the parent's reply about one budget.
type Grant struct {
	Policy, Key string
	Window      escrow.Window
	// Granted is the total that the parent has granted to the region in Window.
	Granted escrow.Credits
	// TTL is for how many ms after RootClock.Latest the credits may be spent. For pending units, it
	// counts from the parent's reply, on the parent's clock. A TTL of 0 recalls the credits.
	TTL clock.Millis
	Upstream
}

// Upstream is what the parent reports about the rest of a budget. The region uses it to size leases and
// to estimate what remains. The limit does not depend on any of the amounts.
type Upstream struct {
	// Limit is the key's limit, or 0 if the parent has not reported it.
	Limit escrow.Credits
	// ParentLeft is the number of credits that the parent has not leased.
	ParentLeft escrow.Credits
	// Obtainable is how many of the parent's credits the region could use in the whole window, if the
	// other holders used no more than they have reported.
	Obtainable escrow.Credits
	// TenantFairShare is the tenant's fair share of a fair-share policy, and Headroom is how much of that
	// share the parent can still grant. Both are 0 for other policies.
	TenantFairShare, Headroom escrow.Credits
	// AllHolders is the demand of all holders of the parent, including this region.
	AllHolders escrow.Outlook
	Refill
}

// An Escrow is what a region holds of one budget of the root, in the newest window that the region
// knows. A fixed window has the same start in all clusters. The zero Escrow has no window yet.
//
// Invariant: Returned <= Granted, and Outstanding() <= Granted − Returned.
type Escrow struct {
	// Ledger counts what the region has spent and what it has leased to its own holders. Its
	// capacity is not used; see Free.
	escrow.Ledger
	// Granted and Returned are the region's totals at its parent for the window.
	Granted, Returned escrow.Credits

	// LeaseLength is the length of the region's lease in ms. Granted credits may be spent until the
	// root's clock shows RootClock.RootStamp + LeaseLength. It is 0 while the parent recalls them.
	LeaseLength clock.Millis
	// RaftTerm and SentAt are set only for pending units, whose lease lasts LeaseLength from SentAt
	// instead. The leader of RaftTerm read SentAt from the region's clock before it sent the
	// request. The lease is valid only in that Raft term, because the next leader's clock may be
	// behind.
	RaftTerm uint64
	SentAt   clock.Millis
	// PolicyVersion is the version of the root's policies in the newest grant for the window, or 0.
	// The lease of a fixed window is valid only while the root's policies have that version.
	PolicyVersion uint64
	// LastReplyAt is when the parent last replied about the budget during this window, on the
	// region's clock, or 0.
	LastReplyAt clock.Millis
	Upstream

	Retention Retention
}

// Retention says for how long an Escrow must be kept; see Escrow.Expired. It covers the earlier
// windows of the key, too. Instants are on the root's clock, and 0 means that there is none.
type Retention struct {
	// GrantEnd is the latest end of a window in which the region was granted credits.
	GrantEnd clock.Millis
	// StepMargin is for how many ms after a step of the root's clock such a window may last.
	StepMargin clock.Millis
}

// Held returns the credits that the region has for the window, whether spent or not.
func (e *Escrow) Held() escrow.Credits { return e.Granted - e.Returned }

// Free returns the credits that the region has neither spent nor leased.
func (e *Escrow) Free() escrow.Credits { return min(e.Held(), escrow.MaxCredits) - e.Outstanding() }

// Holding returns the totals that the region reports to its parent.
func (e *Escrow) Holding() escrow.Holding {
	return escrow.Holding{
		Window:    e.Window(),
		Allotment: escrow.Allotment{Granted: e.Granted, Returned: e.Returned, Used: e.Used()},
	}
}

// Check returns an error if the invariant is broken or the window is empty.
func (e *Escrow) Check() error {
	if w := e.Window(); e.Free() < 0 || e.Returned > e.Granted || w.Start >= w.End {
		return fmt.Errorf("inconsistent escrow in window %v: outstanding %d, granted %d, returned %d",
			w, e.Outstanding(), e.Granted, e.Returned)
	}
	return nil
}

// ApplyGrant records a grant. The clock sample of the same reply must have been applied already.
// Applying a grant twice adds no credits, because it carries a total.
func (e *Escrow) ApplyGrant(in *Inputs, g *Grant) {
	if g.IsPending() {
		e.applyPendingGrant(in, g)
		return
	}
	root := &in.Parent.Root
	switch {
	case e.precedes(g.Window):
		*e = Escrow{Ledger: e.Next(g.Window, escrow.MaxCredits), Retention: e.Retention}
		if g.Window.Start <= root.RootStamp { // the root has left all earlier windows
			e.Retention.GrantEnd, e.Retention.StepMargin = 0, 0
		}
	case g.Window.Start < e.Window().Start:
		return
	}
	// The root may have moved the end of the window in either direction.
	e.ExtendWindow(g.Window.End)
	e.Shorten(g.Window.End)
	e.Granted = max(e.Granted, g.Granted)
	e.PolicyVersion, e.LastReplyAt, e.Upstream = root.PolicyVersion, in.Now, g.Upstream
	if e.Granted > 0 {
		r := &e.Retention
		r.GrantEnd = max(r.GrantEnd, g.Window.End)
		r.StepMargin = max(r.StepMargin, min(g.Window.End-g.Window.Start, escrow.MaxLease+clock.Resolution))
	}
	e.LeaseLength = 0
	if g.TTL > 0 {
		// While the root's policies do not change, the root would renew the lease for the same
		// length at any later timestamp. So the escrow stores a length, and no deadline.
		e.LeaseLength = min(max(0, root.Latest+g.TTL-root.RootStamp), escrow.MaxLease)
	}
}

// precedes reports whether w is later than the escrow's window, or the escrow has no window.
func (e *Escrow) precedes(w escrow.Window) bool {
	return e.Window() == escrow.Window{} || w.Start > e.Window().Start
}

// Return gives up the granted credits that are neither spent nor leased. The region may report the new
// total to its parent only after the return is in its log. Otherwise its next leader could spend the
// credits again.
func (e *Escrow) Return() {
	n := e.Held() - e.Outstanding()
	e.Returned += n
	e.ParentLeft = min(e.ParentLeft+n, escrow.MaxCredits)
}

// IsRecalled reports whether the parent wants the region's unspent credits back.
func (e *Escrow) IsRecalled() bool { return e.LeaseLength == 0 && e.LastReplyAt != 0 }

// Expired reports whether the region may forget the escrow when its clock shows now.
//
// For fixed windows, a timestamp must prove that the root has left every window in which it granted
// credits, even if all of them were returned. Otherwise the parent could repeat its total, and the
// region would take it for new credits. A step of the root's clock may have extended such a window
// by StepMargin.
func (e *Escrow) Expired(parent *ParentState, now clock.Millis) bool {
	if e.IsPending() {
		return now >= e.LastReplyAt+pendingRetention
	}
	r, root := &e.Retention, &parent.Root
	mayBeExtended := r.GrantEnd != 0 && root.RootStamp <= root.SteppedAt+r.StepMargin
	if root.RootStamp < r.GrantEnd || mayBeExtended {
		return false
	}
	return parent.Earliest(now) >= e.Window().End
}
