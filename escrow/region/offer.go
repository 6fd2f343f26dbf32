package region

import (
	"errors"
	"math"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// Errors for a key of which a region can neither spend nor lease anything at present.
var (
	// ErrNoEscrow means that the region has no valid grant of the key. The root decides its requests.
	ErrNoEscrow = errors.New("the region holds nothing of this key yet")
	// ErrParentUnreachable means that the region needs its parent, which is unreachable.
	ErrParentUnreachable = errors.New("the parent of this region does not answer")
)

// An Offer is what a region may spend or lease from one Escrow during one command.
type Offer struct {
	// RootNow is the instant on the root's clock from which TTL is counted. It is
	// ParentState.Latest, but never before the start of the window. For pending units it is 0, and
	// TTL counts from the region's own clock.
	RootNow clock.Millis
	// TTL is for how many ms after RootNow the region's holders may spend credits. It is 0 while
	// the parent recalls its credits.
	TTL clock.Millis
	// Available is how many credits the region may spend or lease.
	Available escrow.Credits

	escrow *Escrow
}

// Offer returns what the region may do with the escrow now. It fails with one of the errors above if
// the region may use none of it.
//
// Offer may change the escrow, even if it fails: it gives up the credits that the parent recalls; see
// Return. For pending units it returns an empty offer with the error, through which holders can still
// report and return their credits.
func (e *Escrow) Offer(in *Inputs) (Offer, error) {
	if e.IsPending() {
		return e.offerPending(in)
	}
	parent, w := in.Parent, e.Window()
	if parent.Removed {
		return Offer{}, parent.NoEscrowError()
	}
	if e.IsRecalled() {
		e.Return()
	}
	latest, sampled := parent.Latest(in.Term, in.Now)
	if !sampled { // Without a clock sample of this term, the region cannot tell whether the window has ended.
		return Offer{}, parent.NoEscrowError()
	}
	o := Offer{RootNow: max(latest, w.Start), Available: e.Free(), escrow: e}

	// The lease is valid unless the root's policies have changed since the grant: a change may have
	// shortened the window.
	if e.PolicyVersion == parent.Root.PolicyVersion {
		// NB: the lease is counted from RootStamp and not from Latest. After a step of its clock,
		// the root extends a window only by the maximum lease TTL.
		o.TTL = w.TTL(o.RootNow, parent.Root.RootStamp+e.LeaseLength-o.RootNow)
		if o.TTL > 0 {
			return o, nil
		}
	}
	// During a recall the holders must be able to report, and their leases are not renewed. A region that
	// is cut off returns the error instead, from which its holders learn that their fail policy applies.
	if isInWindow := w.TTL(o.RootNow, 1) > 0; isInWindow && e.IsRecalled() && !parent.Unreachable {
		return o, nil
	}
	return Offer{}, parent.NoEscrowError()
}

// Remaining estimates how many credits requests in this region can still get in the window. It
// includes the credits that holders may not have spent.
func (e *Escrow) Remaining() escrow.Credits {
	return max(e.Free(), e.Obtainable-e.Used())
}

// Spend spends cost credits in the region itself, all or none, and reports whether it did.
func (o *Offer) Spend(cost escrow.Credits) bool {
	if cost > o.Available {
		return false
	}
	o.escrow.Take(cost)
	o.Available -= cost
	return true
}

// Lease raises the granted total of the region's holder h as escrow.Ledger.Lease does, with the
// available credits in place of a capacity, and returns the total. It grants nothing while the parent
// recalls its credits. now is the region's clock.
//
// The floor applies to the region and its parent together. So the region leases all of its escrow while
// the parent has credits left, and nothing of a small limit or of the end of a large one.
func (o *Offer) Lease(h escrow.HolderID, c escrow.Claim, now clock.Millis) escrow.Credits {
	e := o.escrow
	have, _ := e.AllotmentOf(h)
	leasable, floor := o.Available, escrow.Credits(0)
	if o.TTL == 0 {
		leasable = 0
	}
	if !c.NoFloor {
		floor = max(0, escrow.FloorRequests*min(max(1, c.TypicalCost), math.MaxUint32)-e.ParentLeft)
	}
	c.Need, c.Want = min(c.Need, have.Granted+leasable), min(c.Want, have.Granted+leasable)
	c.NoFloor, c.Withheld = true, e.Left()-leasable+floor
	granted := e.Ledger.Lease(h, c, now)
	o.Available -= granted - have.Granted
	return granted
}

// TreeOutlook estimates the demand and the number of holders in the whole tree. It assumes that
// each holder of the parent has as many holders as this region.
func (e *Escrow) TreeOutlook() escrow.Outlook {
	o := e.Outlook()
	o.Demand = max(o.Demand, e.AllHolders.Demand)
	o.Holders = min(o.Holders*max(1, e.AllHolders.Holders), math.MaxInt32)
	return o
}
