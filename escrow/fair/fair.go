// Package fair divides one budget among tenants in proportion to their weights.
//
// An Allocator provides the fairness guarantee G5 of docs/guarantees.md. It is pure: the caller
// stores the tenants' accounts, passes the time with each request, and can rebuild the allocator
// from the accounts.
//
// This package is not a stable API.
package fair

import (
	"math"
	"math/bits"

	"github.com/tkcoord/tkcoord/escrow"
)

// A Weight is the size of a tenant's fair share relative to the fair shares of other tenants, in thousandths.
type Weight uint32

const (
	One       Weight = 1000 // the default weight of a tenant
	MaxWeight        = 100_000 * One
)

// An Account is one tenant's usage of the budget. The zero Account belongs to a tenant that has
// never made a request.
type Account struct {
	// Window is the number of the window of the tenant's latest request; see Request.Window.
	Window int64
	// Weight is the tenant's weight at its latest request or Reweigh. It is 0 if the tenant has
	// never made a request, or is blocked: its Credits then count against the budget, but it has no
	// fair share.
	Weight  Weight
	Credits escrow.Credits // Credits is the number of credits that the tenant received in Window.
	// Forgiven is the number of credits that Forgive has taken off Credits in Window. It saturates at
	// escrow.MaxCredits.
	Forgiven escrow.Credits
	// Share is the tenant's guaranteed part of the limit in Window, by weight; see Allocator.
	Share escrow.Credits
	// Debt is carried over from earlier windows, and counts towards the tenant's level like
	// Credits. NextDebt is the Debt with which the tenant's next window begins.
	Debt, NextDebt escrow.Credits

	// Refused counts the tenant's denied requests in Window. Exhausted counts those among them
	// whose cost exceeded what remained of the whole budget; the rest were denied to leave credits
	// for other tenants. Both counters saturate.
	Refused, Exhausted uint32

	// Demand is the demand of the edges that hold credits for the tenant.
	Demand

	// node is the tenant's ID in the levels tree. It is meaningless once Window has ended.
	node int32
}

// Normalized returns the account without the allocator's internal node ID, so that equivalent
// accounts compare equal.
func (a Account) Normalized() Account {
	a.node = 0
	return a
}

// A Request is one tenant's request for credits. Its cost is granted in full or not at all.
type Request struct {
	// Window is the number of the current window. It is positive, and consecutive windows have
	// consecutive numbers.
	Window int64
	// Elapsed is how many ms of the window have passed, and Length is the window's length in ms.
	// Elapsed is in [0, Length).
	Elapsed, Length escrow.Millis
	// Limit is the budget of all tenants together, in [1, escrow.MaxCredits].
	Limit escrow.Credits
	// Weight is the tenant's weight, in [1, MaxWeight]. Available and Overdraw also accept 0, for a
	// blocked tenant that returns credits or reports a cost.
	Weight Weight
	// Cost is the number of credits requested, in [1, escrow.MaxCredits].
	Cost escrow.Credits
	// DryRun makes Take report whether the request would be allowed, without spending credits or
	// counting a denial.
	DryRun bool
}

// A Result is the decision on a Request, with the tenant's state after it.
type Result struct {
	Allowed bool
	// Allowance is the tenant's limit for this window, as reported to clients: its fair share, plus the
	// credits that it was allowed beyond that fair share. A later request may raise it.
	Allowance escrow.Credits
	// Left is the unused part of Allowance. An Allocator caps it at what remains of the whole
	// budget. It can be positive even after a denial.
	Left escrow.Credits
	// RetryAfter is how long to wait before a retry is worthwhile. It is 0 if the request was
	// allowed.
	RetryAfter escrow.Millis
	// Exhausted is true if the request was denied because its cost exceeds what remains of the
	// whole budget, rather than to leave credits for other tenants.
	Exhausted bool
}

// refuse counts a denial in the account, and records its cause and the retry delay in r.
func (r *Result) refuse(a *Account, exhausted bool, retry escrow.Millis) {
	r.Exhausted, r.RetryAfter = exhausted, retry
	if a.Refused < math.MaxUint32 {
		a.Refused++
		if exhausted {
			a.Exhausted++
		}
	}
}

// mulDiv returns ⌊a·b/c⌋, capped at math.MaxUint64/2.
func mulDiv(a, b, c uint64) uint64 {
	h, l := bits.Mul64(a, b)
	if h >= c {
		return math.MaxUint64 / 2 // so that the sum of two results cannot overflow
	}
	q, _ := bits.Div64(h, l, c)
	return min(q, math.MaxUint64/2)
}
