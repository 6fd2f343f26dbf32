package region

import (
	"errors"
	"math"
	"math/bits"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// Errors for a request that a region can neither allow nor deny. Nothing was counted.
var (
	// ErrPending means that the region needs a reply from its parent first. Retry soon.
	ErrPending = errors.New("the region is asking its parent")
	// ErrParentUnreachable means that the region needs a reply from its parent, which is
	// unreachable.
	ErrParentUnreachable = errors.New("the parent of this region does not answer")
)

// upstreamTTL is for how many ms a region denies requests because its parent reported too few
// credits left. After that, requests wait for a new reply.
const upstreamTTL clock.Millis = 1000

// An Offer is what a region may spend or lease from one Escrow during one command.
type Offer struct {
	// RootNow is the instant on the root's clock from which TTL is counted. It is
	// ParentState.Latest, or ParentState.Earliest if the region relies on its guaranteed minimum
	// while the parent is unreachable. It is never before the start of the window.
	RootNow clock.Millis
	// TTL is for how many ms after RootNow the region's holders may spend credits. It is 0 while
	// the parent recalls its credits.
	TTL clock.Millis
	// Available is how many credits the region may spend or lease.
	Available escrow.Credits

	escrow *Escrow
	parent *ParentState
	// upstreamKnown is true if the escrow's ParentLeft is recent, or no newer value can be had.
	upstreamKnown bool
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
	return w, in.Minimum.In(in.Policy.Cadence, w.Start, earliest) > 0
}

// Offer returns what the region may do with the escrow now. It fails with ErrPending or
// ErrParentUnreachable if the region cannot decide requests without its parent.
//
// Offer may change the escrow, even if it fails: it opens the next window of a guaranteed minimum,
// and it gives up granted credits (see Return) whose lease has ended while the parent is
// unreachable.
func (e *Escrow) Offer(in *Inputs) (Offer, error) {
	if w, ok := in.MinimumWindow(); ok && e.precedes(w) {
		e.open(in, w)
	}
	parent, w := in.Parent, e.Window()
	if parent.Removed {
		return Offer{}, parent.UndecidedError()
	}
	recent := e.LastReplyAt != 0 && in.Now-e.LastReplyAt < upstreamTTL
	latest, sampled := parent.Latest(in.Term, in.Now)
	o := Offer{RootNow: max(latest, w.Start), Available: e.Free(), escrow: e, parent: parent, upstreamKnown: recent || parent.Unreachable}

	// The lease is valid with a clock sample of this term, unless the root's policies have changed
	// since the grant: a change may have shortened the window.
	if sampled && e.PolicyVersion == parent.Root.PolicyVersion {
		// NB: the lease is counted from RootStamp and not from Latest. After a step of its clock,
		// the root extends a window only by the maximum lease TTL.
		o.TTL = w.TTL(o.RootNow, parent.Root.RootStamp+e.LeaseLength-o.RootNow)
		if o.TTL > 0 {
			return o, nil
		}
		if recalled := e.LeaseLength == 0 && recent && w.TTL(o.RootNow, 1) > 0; recalled {
			o.Available = 0
			return o, nil
		}
	}

	// Without a valid lease, only the guaranteed minimum may be spent.
	earliest := parent.Earliest(in.Now)
	switch {
	case e.Minimum == 0:
		return Offer{}, parent.UndecidedError()
	case parent.Unreachable:
		e.Return(0)
		o.RootNow, o.Available = max(earliest, w.Start), e.Free()
	case !sampled || e.Granted > e.Returned:
		return Offer{}, ErrPending
	}
	o.TTL = w.TTL(o.RootNow, in.Policy.MaxLeaseTTL)
	switch {
	case o.TTL > 0:
		return o, nil
	case earliest < w.End: // the next window is about to open
		return Offer{}, ErrPending
	}
	return Offer{}, parent.UndecidedError()
}

// UndecidedError says what becomes of a request that the available credits do not cover. The
// argument shortfall is how many credits are missing. UndecidedError returns nil if the request
// must be denied, and ErrPending or ErrParentUnreachable if the parent may have the missing
// credits.
func (o *Offer) UndecidedError(shortfall escrow.Credits) error {
	if o.expectsNoMore() || o.upstreamKnown && o.escrow.ParentLeft < shortfall {
		return nil
	}
	return o.parent.UndecidedError()
}

// Remaining estimates how many credits requests in this region can still get in the window.
func (o *Offer) Remaining() escrow.Credits {
	if o.expectsNoMore() {
		return o.Available
	}
	return min(o.Available+o.escrow.ParentLeft, escrow.MaxCredits)
}

// expectsNoMore reports whether the region expects nothing more from its parent: the parent recalls its
// credits, or it is unreachable and the region relies on its guaranteed minimum.
func (o *Offer) expectsNoMore() bool {
	return o.TTL == 0 || o.parent.Unreachable && o.escrow.Minimum > 0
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

// Lease raises the granted total of the region's holder h towards want. It meets need as far as the
// escrow allows, and beyond that adds at most the holder's proportionalPart. Both need and want are
// totals for the window. Lease grants nothing while the parent recalls its credits.
func (o *Offer) Lease(h escrow.HolderID, need, want escrow.Credits) {
	if o.TTL == 0 {
		return
	}
	e := o.escrow
	have, _ := e.AllotmentOf(h)
	target := max(need, min(want, max(need, have.Granted)+e.proportionalPart(h)))
	e.Grant(h, min(target, have.Granted+e.Free()))
	o.Available = e.Free()
}

// proportionalPart returns how many credits h may get beyond its need: a part of the free credits in
// proportion to its expected demand, rounded up. So the first edge that asks in a window leaves
// credits for the others. A holder that has reported no expected demand gets an equal part.
func (e *Escrow) proportionalPart(h escrow.HolderID) escrow.Credits {
	all, expected := e.Outlook(), e.Expected(h)
	if expected == 0 {
		return e.Free() / escrow.Credits(max(1, all.Holders))
	}
	hi, lo := bits.Mul64(uint64(e.Free()), uint64(expected))
	quotient, remainder := bits.Div64(hi, lo, uint64(all.Demand)) // cannot overflow: expected <= Demand
	return escrow.Credits(quotient + min(remainder, 1))
}

// TreeOutlook estimates the demand and the number of holders in the whole tree. It assumes that
// each holder of the parent has as many holders as this region.
func (e *Escrow) TreeOutlook() escrow.Outlook {
	o := e.Outlook()
	o.Demand = max(o.Demand, e.AllHolders.Demand)
	o.Holders = min(o.Holders*max(1, e.AllHolders.Holders), math.MaxInt32)
	return o
}
