package region

import (
	"errors"
	"fmt"
	"math"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// Errors for a key of which a region can neither spend nor lease anything at present.
var (
	// ErrNoEscrow means that the region has no valid grant of the key. The root decides its requests.
	ErrNoEscrow = errors.New("the region holds nothing of this key yet")
	// ErrBetweenWindows means that the window of a guaranteed minimum may have ended, and that the next
	// one opens within escrow.RecallTimeout. It wraps ErrNoEscrow.
	ErrBetweenWindows = fmt.Errorf("%w: its next window is about to open", ErrNoEscrow)
	// ErrParentUnreachable means that the region needs its parent, which is unreachable.
	ErrParentUnreachable = errors.New("the parent of this region does not answer")
)

// An Offer is what a region may spend or lease from one Escrow during one command.
type Offer struct {
	// RootNow is the instant on the root's clock from which TTL is counted. It is
	// ParentState.Latest, or ParentState.Earliest if the region relies on its guaranteed minimum
	// while the parent is unreachable. It is never before the start of the window. For pending
	// units it is 0, and TTL counts from the region's own clock.
	RootNow clock.Millis
	// TTL is for how many ms after RootNow the region's holders may spend credits. It is 0 while
	// the parent recalls its credits.
	TTL clock.Millis
	// Available is how many credits the region may spend or lease.
	Available escrow.Credits

	escrow *Escrow
}

// MinimumWindow returns the window in which the region may now spend its guaranteed minimum. ok is
// false if the region has no minimum in that window. The caller creates an Escrow for a new key
// only if ok is true, or when a Grant arrives.
func (in *Inputs) MinimumWindow() (w escrow.Window, ok bool) {
	if in.Minimum.Credits == 0 {
		return escrow.Window{}, false
	}
	earliest := in.Parent.Earliest(in.Now)
	w = in.Policy.Cadence.At(earliest)
	return w, in.Minimum.In(in.Policy.Cadence, in.Key, w.Start, earliest) > 0
}

// followMinimum moves the escrow to the current window of the guaranteed minimum if that is later than
// its own, and otherwise applies an increase of the minimum.
func (e *Escrow) followMinimum(in *Inputs) {
	switch w, ok := in.MinimumWindow(); {
	case !ok:
	case e.precedes(w):
		e.open(in, w)
	default:
		e.raiseMinimum(in)
	}
}

// OfferMinimum is Offer for an escrow that never gets a grant, and whose credits are not leased. It
// needs no clock sample, and offers nothing instead of failing. The TTL of the offer is 0.
func (e *Escrow) OfferMinimum(in *Inputs) Offer {
	e.followMinimum(in)
	o := Offer{RootNow: in.Parent.Earliest(in.Now), escrow: e}
	if !in.Parent.Removed && o.RootNow < e.Window().End {
		o.Available = e.Free()
	}
	return o
}

// Offer returns what the region may do with the escrow now. It fails with one of the errors above if
// the region may use none of it.
//
// Offer may change the escrow, even if it fails: it opens the next window of a guaranteed minimum,
// and it gives up granted credits (see Return) that the parent recalls, or whose lease has ended
// while the parent is unreachable. For pending units it returns an empty offer with the error,
// through which holders can still report and return their credits.
func (e *Escrow) Offer(in *Inputs) (Offer, error) {
	if e.IsPending() {
		return e.offerPending(in)
	}
	e.followMinimum(in)
	parent, w := in.Parent, e.Window()
	if parent.Removed {
		return Offer{}, parent.NoEscrowError()
	}
	if e.IsRecalled() {
		e.Return()
	}
	latest, sampled := parent.Latest(in.Term, in.Now)
	o := Offer{RootNow: max(latest, w.Start), Available: e.Free(), escrow: e}

	// The lease is valid with a clock sample of this term, unless the root's policies have changed
	// since the grant: a change may have shortened the window.
	if sampled && e.PolicyVersion == parent.Root.PolicyVersion {
		// NB: the lease is counted from RootStamp and not from Latest. After a step of its clock,
		// the root extends a window only by the maximum lease TTL.
		o.TTL = w.TTL(o.RootNow, parent.Root.RootStamp+e.LeaseLength-o.RootNow)
		if o.TTL > 0 {
			return o, nil
		}
	}
	// During a recall the holders must be able to report, and their leases are not renewed. All that is
	// still available belongs to the guaranteed minimum.
	holdsGrant := e.Granted > e.Returned+e.UsedOfGrant
	if sampled && e.IsRecalled() && !parent.Unreachable && (holdsGrant || e.Minimum == 0) && w.TTL(o.RootNow, 1) > 0 {
		return o, nil
	}

	// Without a valid lease, only the guaranteed minimum may be spent.
	if e.Minimum == 0 {
		return Offer{}, parent.NoEscrowError()
	}
	earliest := parent.Earliest(in.Now)
	if parent.Unreachable {
		e.Return()
		o.RootNow, o.Available = max(earliest, w.Start), e.Free()
	}
	o.TTL = w.TTL(o.RootNow, in.Policy.MaxLeaseTTL)
	switch {
	case o.TTL > 0 && (parent.Unreachable || sampled && !holdsGrant):
		return o, nil
	case o.TTL == 0 && earliest < w.End && w.End-earliest <= escrow.RecallTimeout:
		return Offer{}, ErrBetweenWindows
	}
	return Offer{}, parent.NoEscrowError()
}

// Remaining estimates how many credits requests in this region can still get in the window. It
// includes the credits that holders may not have spent.
func (e *Escrow) Remaining() escrow.Credits {
	return max(e.Free(), min(e.Minimum+e.Obtainable, escrow.MaxCredits)-e.Used())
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
