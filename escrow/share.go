package escrow

import (
	"fmt"
	"math"
	"math/bits"
)

// What the holders of a budget expect to need decides how much of it each may hold
// while it is scarce. It never matters to safety.

// An outlook is what a ledger knows of the demand for its budget.
type outlook struct {
	expect     Credits // sum over the holders of this window
	lastExpect Credits // the same at the end of the window before, 0 if that is not known
	holders    int32   // that the window before had
	refusals   int32   // asks of this window whose need was not met
}

// Next returns an empty ledger for a later window of the budget that l counts. If w begins where
// the window of l ends, the new ledger remembers the demand and the number of holders of l.
func (l *Ledger) Next(w Window, capacity Credits) Ledger {
	n := Open(w, capacity)
	if w.Start == l.window.End {
		n.outlook = outlook{lastExpect: l.outlook.expect, holders: int32(l.Holders())}
	}
	return n
}

// mostExpected bounds the sum of what holders expect, so that it cannot overflow.
const mostExpected Credits = 1 << 62

// Expect records how many credits h expects to need in the whole window, n >= 0, spent
// ones included; 0 if it does not say. More than the capacity counts as the capacity.
func (l *Ledger) Expect(h HolderID, n Credits) {
	a := l.enter(h)
	others := l.outlook.expect - a.expect
	a.expect = min(n, l.capacity, mostExpected-others)
	l.outlook.expect = others + a.expect
}

// Expected returns what h said that it expects, see Expect.
func (l *Ledger) Expected(h HolderID) Credits {
	if a := l.find(h); a != nil {
		return a.expect
	}
	return 0
}

// Expecting returns what all holders of this window expect.
func (l *Ledger) Expecting() Credits { return l.outlook.expect }

// Refuse records that an ask was answered with less than its need.
func (l *Ledger) Refuse() { l.outlook.refusals = max(l.outlook.refusals, l.outlook.refusals+1) }

// Past returns what the ledger remembers beside its holders: the demand and the holders of the
// window before, and the refusals of this one.
func (l *Ledger) Past() Outlook {
	o := &l.outlook
	return Outlook{o.lastExpect, int64(o.holders), int64(o.refusals)}
}

// LoadPast puts back what Past returned. It fails if a number is out of range.
func (l *Ledger) LoadPast(p Outlook) error {
	if p.Demand < 0 || p.Demand > mostExpected || p.Holders < 0 || p.Holders > math.MaxInt32 || p.Refusals < 0 || p.Refusals > math.MaxInt32 {
		return fmt.Errorf("%+v is no outlook", p)
	}
	l.outlook.lastExpect, l.outlook.holders, l.outlook.refusals = p.Demand, int32(p.Holders), int32(p.Refusals)
	return nil
}

// An Outlook is what holders are told about the demand for a budget, so that they know how
// much of it to leave to others.
type Outlook struct {
	Demand   Credits // that all holders expect in a whole window
	Holders  int64   // that share the budget
	Refusals int64   // asks of this window whose need was not met
}

// Outlook returns the outlook. At the begin of a window, when few holders have asked, demand and
// holders are those of the window before.
func (l *Ledger) Outlook() Outlook {
	o := &l.outlook
	return Outlook{max(o.expect, o.lastExpect), max(int64(l.Holders()), int64(o.holders)), int64(o.refusals)}
}

// Target returns the total that h's grant should be raised to when it needs its
// grant to reach at least need and would like want, both totals for the window.
// Beyond its need it gets no more than its part of the window, which is in
// proportion to what it expects to need:
//
//	part = ⌈expect · capacity / max(demand, capacity)⌉
//
// where demand is what all expect. Credits that it has used or returned count towards its part. But it
// may always hold ⌈capacity / 8n⌉, an eighth of an equal part, where n is the number of holders with h
// among them. Whoever needs more than that asks again. One that does not say what it expects gets what
// it wants.
//
// The state machine applies the rule, since only it knows the demand of all at the
// instant of the grant. What a holder asks for never matters to safety.
func (l *Ledger) Target(h HolderID, need, want Credits) Credits {
	need = min(need, MaxCredits)
	a := l.find(h)
	if a == nil || a.expect == 0 {
		return max(need, want)
	}
	o := l.Outlook()
	part := partOf(l.capacity, a.expect, max(o.Demand, l.capacity, 1))
	least := a.Used + a.Returned + partOf(l.capacity, 1, 8*Credits(o.Holders))
	return max(need, min(want, max(part, least)))
}

// partOf returns ⌈c · share / all⌉, for 0 <= share <= all and all > 0.
func partOf(c, share, all Credits) Credits {
	hi, lo := bits.Mul64(uint64(c), uint64(share))
	lo, carry := bits.Add64(lo, uint64(all-1), 0)
	q, _ := bits.Div64(hi+carry, lo, uint64(all)) // at most c, since share <= all
	return Credits(q)
}
