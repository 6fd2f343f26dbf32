package fair

import (
	"fmt"
	"iter"
	"math/bits"
	"sort"

	"github.com/tkcoord/tkcoord/escrow"
)

// An Allocator divides the budget of each window among tenants. Tenants that want more than their
// fair share grow evenly by weight, and credits that other tenants leave unused are not wasted.
//
// A tenant's level is the credits that it has in the window per unit of its weight. A request may
// raise a tenant to level z if the remaining budget is then enough to set aside, for every other
// tenant below z, the smaller of two amounts:
//
//   - the credits that would raise that tenant to z;
//   - the remainder of that tenant's fair share, (1−τ)·weight·Λ, plus twice its pace so far for the
//     rest of the window, 2·credits·(1−τ)/τ. Here τ is the elapsed fraction of the window, and Λ is the
//     limit divided by the total weight.
//
// A tenant that is behind can therefore catch up, and the credits that it does not use are
// gradually released to others as the window passes.
//
// A tenant that made a request in a recent window but none yet in this one is called expected. The
// allocator holds back (1−τ)·weight·Λ for each expected tenant. That tenant's weight is halved for
// each window in which it stays absent, and is dropped after expectedWindows windows.
//
// An indivisible request may need more than the rule allows. As an exception, it is allowed if no
// tenant has a lower level and no tenant is expected. The credits that it takes beyond the tenant's
// fair share become debt, which counts towards the tenant's level in later windows and is paid off by
// one fair share per window. Without debt, a tenant that requests nearly the whole budget at once would
// get it in every window.
//
// Edges that hold credits for a tenant report their expected demand. The sum tells each edge how
// scarce the whole budget is (see Outlook), and never affects which requests are allowed.
//
// The zero Allocator has seen no requests. Its entire state can be rebuilt from the accounts. It is
// not safe for concurrent use.
//
// Invariants: granted is the sum of Account.Credits over the accounts of this window, and levels
// contains those of them that have a weight. pastWeights[i] is the total weight of the accounts
// whose latest request was i+1 windows ago. demand is the sum of Account.Demand over the accounts
// of this window, and lastDemand is the sum over those of the previous window.
type Allocator struct {
	window             int64
	granted            escrow.Credits
	pastWeights        [expectedWindows]uint64
	demand, lastDemand Demand
	levels             levels
}

const (
	// expectedWindows is the number of windows for which an absent tenant is still expected.
	expectedWindows = 4
	// maxDebtWindows is the number of windows without a request after which a tenant's debt is
	// forgotten.
	maxDebtWindows = 1000
)

// Take allows a request and spends its cost, or denies it. Even a denied request makes the tenant
// active, so that it has a fair share of the current window.
func (p *Allocator) Take(a *Account, q *Request) Result {
	p.advanceWindow(q.Window)
	p.activate(a, q)
	left := q.Limit - p.granted
	may, byException := q.Cost <= left, false
	if may {
		may, byException = p.mayRise(a, q, q.Cost, true)
	}
	var r Result
	switch {
	case q.DryRun && may:
		r.Allowed = true
	case q.DryRun:
		r = p.Refuse(new(Account), q) // A dry run does not count as a denial.
	case may:
		if had := a.Credits + a.Debt + q.Cost; byException && had > a.Share {
			a.NextDebt = min(had-a.Share, escrow.MaxCredits)
		}
		p.Adjust(a, q.Cost)
		left -= q.Cost
		r.Allowed = true
	default:
		r = p.Refuse(a, q)
	}
	r.Allowance = max(a.Credits, a.Share)
	r.Left = max(0, min(r.Allowance-a.Credits, left))
	return r
}

// Refuse counts a denied request. It sets only Exhausted and RetryAfter in the result.
func (p *Allocator) Refuse(a *Account, q *Request) (r Result) {
	if q.Cost > q.Limit-p.granted {
		r.refuse(a, true, q.Length-q.Elapsed)
	} else {
		// Held-back credits are released as the window passes, so an early retry may succeed.
		r.refuse(a, false, max(1, min((q.Length-q.Elapsed)/8, 1000)))
	}
	return r
}

// HeldBack returns the number of credits held back for expected tenants. It does not modify p, so
// several goroutines may call it concurrently.
func (p *Allocator) HeldBack(q *Request) escrow.Credits {
	now := *p
	now.advanceWindow(q.Window)
	e := now.expectedWeight()
	return max(0, min(q.Limit-now.granted, heldBack(e, now.levels.total().weight+e, q)))
}

// heldBack returns the credits held back for expected tenants, (1−τ)·expected·Λ in the notation of
// Allocator. expected is the total weight of those tenants, and all is the total weight of the
// active and the expected tenants.
func heldBack(expected, all uint64, q *Request) escrow.Credits {
	return escrow.Credits(mulDiv(uint64(q.Limit), expected*ticksLeft(q.Elapsed, q.Length), max(1, all)*ticksPerWindow))
}

// Available makes the tenant active and returns the largest number of additional credits that it
// may take. The result is negative if more than the limit has been granted. The caller records what
// the tenant actually takes with Adjust.
func (p *Allocator) Available(a *Account, q *Request) escrow.Credits {
	p.advanceWindow(q.Window)
	p.activate(a, q)
	left := q.Limit - p.granted
	if left <= 0 || q.Weight == 0 {
		return min(left, 0)
	}
	return escrow.Credits(sort.Search(int(left), func(n int) bool {
		may, _ := p.mayRise(a, q, escrow.Credits(n+1), false)
		return !may
	}))
}

// Adjust adds delta credits to the tenant's total for the window of its latest request. A negative
// delta records returned credits.
func (p *Allocator) Adjust(a *Account, delta escrow.Credits) {
	a.Credits += delta
	p.granted += delta
	if a.Weight > 0 {
		p.levels.move(a.node, a.charged(), uint64(a.Weight))
	}
}

// charged returns the credits that count towards the tenant's level. The level is this value
// divided by the weight.
func (a *Account) charged() uint64 { return uint64(a.Credits + a.Debt) }

// ExpiryWindow returns the number of the first window in which the account no longer affects any
// decision. From then on the caller may call Remove and delete the account.
func (*Allocator) ExpiryWindow(a *Account) int64 {
	return a.Window + 1 + max(expectedWindows, min(maxDebtWindows, int64(a.NextDebt/max(1, a.Share))+1))
}

// advanceWindow starts the given window if it is later than the current one. It takes constant
// time.
func (p *Allocator) advanceWindow(window int64) {
	n := window - p.window
	if n <= 0 {
		return
	}
	var past [expectedWindows]uint64
	p.lastDemand = Demand{}
	if n == 1 {
		p.lastDemand = p.demand
	}
	if n <= expectedWindows {
		past[n-1] = p.levels.total().weight
		copy(past[n:], p.pastWeights[:])
	}
	p.window, p.granted, p.pastWeights, p.demand = window, 0, past, Demand{}
	p.levels.clear()
}

// activate adds the tenant to the current window if necessary, and updates its weight and fair share.
func (p *Allocator) activate(a *Account, q *Request) {
	switch {
	case a.Window != p.window:
		p.Remove(a)
		a.Debt = 0
		if n, part := p.window-a.Window-1, max(1, a.Share); a.NextDebt > 0 && n <= int64(a.NextDebt/part) {
			a.Debt = a.NextDebt - escrow.Credits(n)*part
		}
		a.Window, a.Weight, a.Credits, a.Refused, a.Exhausted = p.window, q.Weight, 0, 0, 0
		a.Forgiven, a.Demand = 0, Demand{}
		p.Load(a)
		a.Share = p.shareOf(a, q.Limit)
		a.NextDebt = max(0, a.Debt-max(1, a.Share))
	case a.Weight != q.Weight:
		p.Reweigh(a, q.Weight)
		fallthrough
	default:
		a.Share = p.shareOf(a, q.Limit)
	}
}

// shareOf returns the tenant's part of limit, in proportion to its weight among the active and
// expected tenants.
func (p *Allocator) shareOf(a *Account, limit escrow.Credits) escrow.Credits {
	return escrow.Credits(mulDiv(uint64(limit), uint64(a.Weight), max(1, p.levels.total().weight+p.expectedWeight())))
}

func (p *Allocator) expectedWeight() uint64 { return expectedWeight(&p.pastWeights) }

// expectedWeight returns the total weight of the expected tenants, halved for each window of
// absence; see Allocator.
func expectedWeight(past *[expectedWindows]uint64) (weight uint64) {
	for i, w := range past {
		weight += w >> i
	}
	return weight
}

// ticksPerWindow is the resolution with which the elapsed fraction of a window is measured.
const ticksPerWindow = 1024

// ticksLeft returns how many ticks of the window remain, from 1 to ticksPerWindow.
func ticksLeft(passed, length escrow.Millis) uint64 {
	return ticksPerWindow - uint64(passed)*ticksPerWindow/uint64(length)
}

// mayRise reports whether the rule described at Allocator lets the tenant raise its credits by
// extra. The caller has checked that the budget has that many left. indivisible means that the
// request cannot be granted in part; a request for one credit always counts as indivisible.
// byException is true if the request is allowed only because no tenant has a lower level.
func (p *Allocator) mayRise(a *Account, q *Request, extra escrow.Credits, indivisible bool) (may, byException bool) {
	had, weight := a.charged(), uint64(a.Weight)
	own := sums{weight, had}
	to := had + uint64(extra) // z = to/weight
	below := p.levels.below(to, weight).minus(own)
	expected := p.expectedWeight()
	if expected == 0 {
		if below.weight == 0 {
			return true, false
		}
		if (indivisible || extra == 1) && p.levels.below(had, weight).weight == 0 {
			return true, true
		}
	}
	rest := ticksLeft(q.Elapsed, q.Length)
	passed := ticksPerWindow - rest
	all := p.levels.total().weight + expected

	// Of the rule's two amounts, the pace-based one is the smaller for tenants below the level (z −
	// (1−τ)·Λ)·τ/(2−τ). slow sums those tenants, and fast sums the other tenants below z.
	var slow sums
	// scale is the largest fixed-point scale, up to 2^40, at which the levels do not overflow.
	scale := uint64(1) << min(40, 61+bits.Len64(weight)-bits.Len64(to))
	if z, part := mulDiv(to, scale, weight), mulDiv(uint64(q.Limit)*rest, scale, all*ticksPerWindow); z > part && passed > 0 {
		level := mulDiv(z-part, passed, ticksPerWindow+rest)
		slow = p.levels.below(level, scale)
		if less(had, weight, level, scale) {
			slow = slow.minus(own)
		}
	}
	// setAside is the number of credits to set aside for the slow and the expected tenants.
	setAside := mulDiv(uint64(q.Limit), (slow.weight+expected)*rest, all*ticksPerWindow)
	if passed > 0 {
		setAside += mulDiv(slow.credits, 2*rest, passed)
	}
	fast := below.minus(slow)
	// The rule requires z·fast.weight − fast.credits + setAside <= the budget left after the
	// request.
	free := uint64(q.Limit-p.granted-extra) + fast.credits
	return free >= setAside && !less(free-setAside, fast.weight, to, weight), false
}

// Granted returns the total credits that tenants have in the given window, or 0 if it is not the
// current window.
func (p *Allocator) Granted(window int64) escrow.Credits {
	if window != p.window {
		return 0
	}
	return p.granted
}

// Remove subtracts an account from the allocator's sums. Call it before deleting the account.
func (p *Allocator) Remove(a *Account) {
	switch ago := p.window - a.Window; {
	case ago == 0:
		if a.Weight > 0 {
			p.levels.remove(a.node)
		}
		p.granted -= a.Credits
		p.demand.add(a.Demand, -1)
	case ago <= expectedWindows:
		p.pastWeights[ago-1] -= uint64(a.Weight)
		if ago == 1 {
			p.lastDemand.add(a.Demand, -1)
		}
	}
}

// Load adds a stored account, for example from a snapshot. Accounts may be loaded in any order,
// each once, before the first Take. An account may also be loaded again after Remove.
func (p *Allocator) Load(a *Account) {
	p.advanceWindow(a.Window)
	switch ago := p.window - a.Window; {
	case ago == 0:
		if a.Weight > 0 {
			a.node = p.levels.insert(a.charged(), uint64(a.Weight))
		}
		p.granted += a.Credits
		p.demand.add(a.Demand, 1)
	case ago <= expectedWindows:
		p.pastWeights[ago-1] += uint64(a.Weight)
		if ago == 1 {
			p.lastDemand.add(a.Demand, 1)
		}
	}
}

// Expect initializes the account of a tenant that has never made a request. The tenant is expected
// in the given window as if it had made a request in the previous one.
func (p *Allocator) Expect(a *Account, window int64, weight Weight) {
	p.advanceWindow(window)
	*a = Account{Window: window - 1, Weight: weight}
	p.Load(a)
}

// Check rebuilds the allocator's sums from all accounts and returns an error if they differ.
func (p *Allocator) Check(all iter.Seq[*Account]) error {
	var rebuilt Allocator
	for a := range all {
		a := *a
		rebuilt.Load(&a)
	}
	rebuilt.advanceWindow(p.window)
	if rebuilt.granted != p.granted || rebuilt.pastWeights != p.pastWeights || rebuilt.levels.total() != p.levels.total() {
		return fmt.Errorf("window %d has %d granted, levels %+v and past weights %v; the accounts give %d, %+v and %v",
			p.window, p.granted, p.levels.total(), p.pastWeights, rebuilt.granted, rebuilt.levels.total(), rebuilt.pastWeights)
	}
	if rebuilt.demand != p.demand || rebuilt.lastDemand != p.lastDemand {
		return fmt.Errorf("window %d has the demand %+v, and before %+v; by the accounts it is %+v and %+v",
			p.window, p.demand, p.lastDemand, rebuilt.demand, rebuilt.lastDemand)
	}
	return nil
}
