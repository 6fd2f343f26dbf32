// Package fair shares one budget among tenants by their weights.
//
// A Pot does so with guarantees that docs/guarantees.md states as G5. A Reference decides as
// the ThrottleKit contract does. Both are values in, values out: whoever keeps the accounts of
// the tenants passes the time with each request, and can make the Pot again from the accounts.
package fair

import (
	"math"
	"math/bits"

	"github.com/tkcoord/tkcoord/escrow"
)

// A Weight says how large the part of a tenant is beside those of others, in thousandths.
type Weight uint32

const (
	One       Weight = 1000 // of tenants without a weight of their own
	MaxWeight        = 100_000 * One
)

// An Account is what a tenant has of the budget. The zero Account is that of a tenant that
// has never asked.
type Account struct {
	Window int64          // in which the tenant asked last, see Ask
	Weight Weight         // it had then; 0 if it has never asked
	Out    escrow.Credits // it was given in that window
	Share  escrow.Credits // what it was guaranteed there: its part by weight, see Pot
	// Debt counts as if it were out, and Owed is the Debt with which its next window begins.
	// A Reference has none.
	Debt, Owed escrow.Credits

	// Refused is how many requests of that window were denied, and Spent how many of them
	// because the budget was used up. The others had to wait for other tenants. Both stay at the
	// largest number once there.
	Refused, Spent uint32

	Demand // of the edges that lend to the tenant; none in a Reference

	node int32 // its number in levels; means nothing once Window is over
}

// Plain returns the account without what its Pot has noted in it, so that equal accounts are
// equal values.
func (a Account) Plain() Account {
	a.node = 0
	return a
}

// An Ask is one request. Its cost cannot be split.
type Ask struct {
	Window         int64          // the number of the current window, above 0: one more than that of the window before
	Passed, Length escrow.Millis  // of the window; 0 <= Passed < Length
	Limit          escrow.Credits // of all tenants together, in [1, escrow.MaxCredits]
	Weight         Weight         // of the tenant, in [1, MaxWeight]
	Cost           escrow.Credits // in [1, escrow.MaxCredits]
	Dry            bool           // Take says whether it is allowed, and neither spends nor counts a refusal
}

// An Answer says what became of an Ask, and how the tenant stands after it.
type Answer struct {
	Allowed bool
	Ceiling escrow.Credits // what the tenant may have in this window
	Left    escrow.Credits // of that; also a denial may leave something
	Retry   escrow.Millis  // when it is worthwhile to ask again; 0 if it was allowed
	Spent   bool           // it was denied because the budget is used up, and not for other tenants
}

// refuse counts a denial, and says in the answer why and for how long.
func (r *Answer) refuse(a *Account, spent bool, retry escrow.Millis) {
	r.Spent, r.Retry = spent, retry
	if a.Refused < math.MaxUint32 {
		a.Refused++
		if spent {
			a.Spent++
		}
	}
}

// mulDiv is ⌊a·b/c⌋, or the largest number if that does not fit.
func mulDiv(a, b, c uint64) uint64 {
	h, l := bits.Mul64(a, b)
	if h >= c {
		return math.MaxUint64 / 2 // so that two of them can be added
	}
	q, _ := bits.Div64(h, l, c)
	return min(q, math.MaxUint64/2)
}
