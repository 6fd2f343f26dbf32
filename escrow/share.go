package escrow

import (
	"fmt"
	"math"
	"math/bits"
)

// This file sizes grants. A lease leaves credits unleased, so that the requests of other holders find
// some without a recall; see Ledger.Target. Safety never depends on these rules, or on the estimates
// that they use.

// FloorRequests is the number of typical requests for which the owner keeps credits unleased. Budgets
// of that size are never leased to edges, and neither is the end of a larger one, so their decisions
// are exact and need no recall.
const FloorRequests = 128

// MinLeaseRequests is the size of the smallest lease that the owner grants, in typical requests.
const MinLeaseRequests = 2

// ExceedsFloor reports whether the remaining units of a budget cover more than FloorRequests requests of
// the given cost, which must be positive.
func ExceedsFloor(remaining, cost int64) bool { return remaining/cost > FloorRequests }

// CanLease reports whether the owner might grant a lease that it sizes itself, for requests of the given positive cost. limit
// and remaining are from a recent decision on the key, and length is as for IsLong. The remaining units must exceed the
// floor. In a long window, the bound on unreported credits must also have room for the smallest lease.
func CanLease(limit, remaining, cost int64, length Millis) bool {
	limit = max(limit, remaining) // After a top-up, the remaining units can exceed the limit.
	if IsLong(length) && int64(MaxLongLease(Credits(limit), 0))/cost < MinLeaseRequests {
		return false
	}
	return ExceedsFloor(remaining, cost)
}

// MinLeasedLimit returns the smallest limit or burst of which Ledger.Target grants a lease to requests of cost 1, unless the holder
// needs credits. length is as for IsLong.
func MinLeasedLimit(length Millis) Credits {
	// A lease is at most half of the credits above the floor, and in a long window at most half of the bound on unreported credits.
	const room = 2 * MinLeaseRequests
	if IsLong(length) {
		return max(FloorRequests+room, unreportedDivisor*room)
	}
	return FloorRequests + room
}

// floorOf returns the floor in credits for requests of a typical cost. A cost of 0 counts as 1.
func floorOf(cost uint32) Credits { return FloorRequests * Credits(max(1, cost)) }

// An outlook is a ledger's record of the demand for its budget.
type outlook struct {
	// expected is the sum of the demand that the holders expect in this window.
	expected Credits
	// lastExpected is the value of expected at the end of the previous window, or 0 if unknown.
	lastExpected Credits
}

// Next returns an empty ledger for a later window w of the same budget. If w immediately follows
// l's window, the new ledger remembers l's expected demand and number of holders.
func (l *Ledger) Next(w Window, capacity Credits) Ledger {
	n := Open(w, capacity)
	if w.Start == l.window.End && l.Holders() > 0 {
		n.leases = &leaseState{outlook: outlook{lastExpected: l.TotalExpected()}, lastHolders: int32(l.Holders())}
	}
	return n
}

// maxExpected caps the sum of the holders' expected demand, so that the sum cannot overflow.
const maxExpected Credits = 1 << 62

// SetExpected records that h expects to need n >= 0 credits in the whole window, including those
// already spent. Zero means that h gives no estimate. n is capped at the capacity.
func (l *Ledger) SetExpected(h HolderID, n Credits) {
	a := l.findOrAdd(h)
	others := l.TotalExpected() - a.expected
	a.expected = min(n, l.capacity, maxExpected-others)
	l.leases.outlook.expected = others + a.expected
}

// Expected returns the demand that SetExpected recorded for h.
func (l *Ledger) Expected(h HolderID) Credits {
	if a := l.find(h); a != nil {
		return a.expected
	}
	return 0
}

// TotalExpected returns the sum of the demand that the holders expect in this window.
func (l *Ledger) TotalExpected() Credits { return l.readLeases().outlook.expected }

// History returns the part of the outlook that cannot be derived from the holders' accounts: the
// demand and the number of holders of the previous window.
func (l *Ledger) History() Outlook {
	s := l.readLeases()
	return Outlook{s.outlook.lastExpected, int64(s.lastHolders)}
}

// LoadHistory restores a value that History returned. It returns an error if a field is out of
// range.
func (l *Ledger) LoadHistory(p Outlook) error {
	if p.Demand < 0 || p.Demand > maxExpected || p.Holders < 0 || p.Holders > math.MaxInt32 {
		return fmt.Errorf("outlook %+v is out of range", p)
	}
	if p != l.History() {
		s := l.editLeases()
		s.outlook.lastExpected, s.lastHolders = p.Demand, int32(p.Holders)
		l.dropEmptyLeases()
	}
	return nil
}

// An Outlook summarizes the demand for a budget. The owner sends it to holders, so that each can
// judge how many credits to leave for the others.
type Outlook struct {
	// Demand is the number of credits that all holders together expect to need in a whole window.
	Demand Credits
	// Holders is the number of holders that share the budget.
	Holders int64
}

// Outlook returns the current outlook. Demand and Holders are at least those of the previous
// window, because few holders have sent a request early in a window.
func (l *Ledger) Outlook() Outlook {
	past := l.History()
	return Outlook{max(l.TotalExpected(), past.Demand), max(int64(l.Holders()), past.Holders)}
}

// A Claim is a holder's request for a larger grant.
type Claim struct {
	// Want is the total grant that the holder would like, and Need is the part of it that is exempt
	// from the caps of Target.
	Need, Want Credits
	// Expected is the holder's demand in the whole window, or 0 if it gives no estimate.
	Expected Credits
	// TypicalCost is the cost of a typical request. 0 counts as 1.
	TypicalCost Credits
	// NoFloor is true for a holder that may lease down to the last credit, such as a region.
	NoFloor bool
	// Withheld is the part of Left that does not count towards the holder's part. It is for a region,
	// whose ledger has no capacity of its own.
	Withheld Credits
	// LongLimit is the part of the key's limit from which the bound on this cluster's unreported credits is computed, or
	// 0 if the holder has no such bound; see MaxLongLease. InRegions are the unspent credits of regions, which do not
	// count towards the bound.
	LongLimit, InRegions Credits
	// Unrecoverable is how many of its unspent credits a region has recalled from its own holders without
	// success. A Silent holder that has no other unspent credits may be granted more, and is then Responsive.
	Unrecoverable Credits
}

// excuses reports whether a holder with the given totals has unspent credits, and all are unrecoverable.
func (c *Claim) excuses(have Allotment) bool {
	return 0 < have.Unspent() && have.Unspent() <= c.Unrecoverable
}

// Target returns the total to which the grant of h may be raised at now. During a recall of returns, and
// while h owes credits that it can return, that is its present grant.
//
// Otherwise the target is at least c.Need, and beyond that h may hold as many unspent credits as
// its part, by expected demand, of half of the credits above the floor:
//
//	part = ⌈ (Left + unspent − floor)/2 · expected/demand ⌉,  floor = FloorRequests · c.TypicalCost
//
// unspent is what h holds already, and demand is the expected demand of all holders. Without an
// estimate, h gets an equal part. In a long window, the part is also at most MaxLongLease. A lease that
// would cover fewer than two typical requests is not made.
//
// The state machine applies this rule, because only it knows the total demand at the time of the grant.
func (l *Ledger) Target(h HolderID, c Claim, now Millis) Credits {
	have, known := l.AllotmentOf(h)
	owesCredits := l.MustReturn(h, now) && !c.excuses(have)
	if l.Recalling(now) == RecallReturns || owesCredits {
		return have.Granted
	}
	cost := min(max(1, c.TypicalCost), math.MaxUint32)
	spare := l.Left() - c.Withheld + have.Unspent()
	if !c.NoFloor {
		spare -= floorOf(uint32(cost))
	}
	expected, holders := min(c.Expected, l.capacity), Credits(l.Holders())
	if !known {
		holders++
	}
	share, all := expected, max(l.TotalExpected()-l.Expected(h)+expected, l.History().Demand)
	if expected == 0 {
		share, all = 1, max(holders, Credits(l.History().Holders))
	}
	consumed := have.Used + have.Returned
	target := min(c.Want, consumed+partOf(max(0, spare/2), share, all))
	if c.LongLimit > 0 {
		target = min(target, consumed+MaxLongLease(c.LongLimit, max(0, l.Unspent()-have.Unspent()-c.InRegions)))
	}
	if target-consumed < MinLeaseRequests*cost {
		target = 0
	}
	return max(have.Granted, min(max(c.Need, target), MaxCredits))
}

// Lease raises the grant of h towards its Target, records its expected demand, and returns the total
// grant. A holder that is granted nothing gets no account.
func (l *Ledger) Lease(h HolderID, c Claim, now Millis) Credits {
	have, known := l.AllotmentOf(h)
	granted := have.Granted
	wouldOpenEmptyAccount := !known && l.Left() <= 0
	if target := l.Target(h, c, now); target > granted && !wouldOpenEmptyAccount {
		granted = l.Grant(h, target)
		isExcused := c.excuses(have) && l.StatusOf(h) == Silent
		if granted > have.Granted && isExcused {
			l.setStatus(l.find(h), Responsive)
		}
		if granted > max(have.Granted, c.Need) && !c.NoFloor {
			l.leases.leaseCost = uint32(min(max(1, c.TypicalCost), math.MaxUint32))
		}
	}
	if granted > 0 {
		l.SetExpected(h, c.Expected)
	}
	return granted
}

// LeaseCost returns the typical cost by which the ledger judges when to recall early, or 0 if it has
// no lease to recall.
func (l *Ledger) LeaseCost() Credits { return Credits(l.readLeases().leaseCost) }

// partOf returns ⌈c · share / all⌉, for 0 <= share <= all and all > 0.
func partOf(c, share, all Credits) Credits {
	hi, lo := bits.Mul64(uint64(c), uint64(share))
	lo, carry := bits.Add64(lo, uint64(all-1), 0)
	q, _ := bits.Div64(hi+carry, lo, uint64(all)) // at most c, since share <= all
	return Credits(q)
}
