package escrow

import (
	"fmt"
	"math"
	"math/bits"
)

// This file sizes grants. The demand that each holder expects bounds how many credits it may hold,
// and the bounds shrink proportionally when the total demand exceeds the capacity; see
// Ledger.Target. Safety never depends on these estimates.

// An outlook is a ledger's record of the demand for its budget.
type outlook struct {
	// expected is the sum of the demand that the holders expect in this window.
	expected Credits
	// lastExpected is the value of expected at the end of the previous window, or 0 if unknown.
	lastExpected Credits
	// lastHolders is the number of holders in the previous window.
	lastHolders int32
	// refusals counts the lease requests in this window that were granted less than their Need.
	refusals int32
}

// Next returns an empty ledger for a later window w of the same budget. If w immediately follows
// l's window, the new ledger remembers l's expected demand and number of holders.
func (l *Ledger) Next(w Window, capacity Credits) Ledger {
	n := Open(w, capacity)
	if w.Start == l.window.End {
		n.outlook = outlook{lastExpected: l.outlook.expected, lastHolders: int32(l.Holders())}
	}
	return n
}

// maxExpected caps the sum of the holders' expected demand, so that the sum cannot overflow.
const maxExpected Credits = 1 << 62

// SetExpected records that h expects to need n >= 0 credits in the whole window, including those
// already spent. Zero means that h gives no estimate. n is capped at the capacity.
func (l *Ledger) SetExpected(h HolderID, n Credits) {
	a := l.findOrAdd(h)
	others := l.outlook.expected - a.expected
	a.expected = min(n, l.capacity, maxExpected-others)
	l.outlook.expected = others + a.expected
}

// Expected returns the demand that SetExpected recorded for h.
func (l *Ledger) Expected(h HolderID) Credits {
	if a := l.find(h); a != nil {
		return a.expected
	}
	return 0
}

// TotalExpected returns the sum of the demand that the holders expect in this window.
func (l *Ledger) TotalExpected() Credits { return l.outlook.expected }

// RecordRefusal counts a lease request that was granted less than its Need. The count stops at
// math.MaxInt32.
func (l *Ledger) RecordRefusal() { l.outlook.refusals = max(l.outlook.refusals, l.outlook.refusals+1) }

// History returns the part of the outlook that cannot be derived from the holders' accounts: the
// demand and the number of holders of the previous window, and the refusals of this one.
func (l *Ledger) History() Outlook {
	o := &l.outlook
	return Outlook{o.lastExpected, int64(o.lastHolders), int64(o.refusals)}
}

// LoadHistory restores a value that History returned. It returns an error if a field is out of
// range.
func (l *Ledger) LoadHistory(p Outlook) error {
	if p.Demand < 0 || p.Demand > maxExpected || p.Holders < 0 || p.Holders > math.MaxInt32 || p.Refusals < 0 ||
		p.Refusals > math.MaxInt32 {
		return fmt.Errorf("outlook %+v is out of range", p)
	}
	l.outlook.lastExpected, l.outlook.lastHolders, l.outlook.refusals = p.Demand, int32(p.Holders), int32(p.Refusals)
	return nil
}

// An Outlook summarizes the demand for a budget. The owner sends it to holders, so that each can
// judge how many credits to leave for the others.
type Outlook struct {
	// Demand is the number of credits that all holders together expect to need in a whole window.
	Demand Credits
	// Holders is the number of holders that share the budget.
	Holders int64
	// Refusals counts the lease requests in this window that were granted less than their Need.
	Refusals int64
}

// Outlook returns the current outlook. Demand and Holders are at least those of the previous
// window, because few holders have sent a request early in a window.
func (l *Ledger) Outlook() Outlook {
	o := &l.outlook
	return Outlook{max(o.expected, o.lastExpected), max(int64(l.Holders()), int64(o.lastHolders)), int64(o.refusals)}
}

// Target returns the total to which the grant of h should be raised. need is the smallest total
// that is useful to h, and want is the total that h would like. Beyond need, h gets at most its
// part of the window, which is proportional to its expected demand:
//
//	part = ⌈expected · capacity / max(demand, capacity)⌉
//
// where demand is the expected demand of all holders. Credits that h has used or returned count
// towards its part. Regardless of its part, h may always hold ⌈capacity / (8n)⌉ unspent credits, an
// eighth of an equal split among the n holders including h. A holder that needs more sends another
// request. For a holder that gives no estimate, the target is the larger of need and want.
//
// The state machine applies this rule, because only it knows the total demand at the time of the
// grant. Safety never depends on what a holder requests.
func (l *Ledger) Target(h HolderID, need, want Credits) Credits {
	need = min(need, MaxCredits)
	a := l.find(h)
	if a == nil || a.expected == 0 {
		return max(need, want)
	}
	o := l.Outlook()
	part := partOf(l.capacity, a.expected, max(o.Demand, l.capacity, 1))
	minTarget := a.Used + a.Returned + partOf(l.capacity, 1, 8*Credits(o.Holders))
	return max(need, min(want, max(part, minTarget)))
}

// partOf returns ⌈c · share / all⌉, for 0 <= share <= all and all > 0.
func partOf(c, share, all Credits) Credits {
	hi, lo := bits.Mul64(uint64(c), uint64(share))
	lo, carry := bits.Add64(lo, uint64(all-1), 0)
	q, _ := bits.Div64(hi+carry, lo, uint64(all)) // at most c, since share <= all
	return Credits(q)
}
