package fair

import (
	"fmt"
	"iter"
	"math/bits"
	"sort"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/bug"
)

// A Pot shares the budget of each window so that tenants who want more than their part rise
// evenly, and what others leave is not lost.
//
// The level of a tenant is what it has of the window for each unit of its weight, out/weight.
// A tenant may rise to a level z if what is then left is enough for every other tenant below
// z. For each that is the smaller one of two amounts:
//
//   - its way up to z;
//   - what is left of its part, (1−τ)·weight·Λ, and twice its own pace so far for the rest of
//     the window, 2·out·(1−τ)/τ, where τ is the part of the window that has passed and Λ the
//     limit for each unit of the weight of all.
//
// So a tenant that has less than others can catch up, and what it does not use becomes free
// little by little until the window ends. Tenants that asked in an earlier window and not yet
// in this one are expected: (1−τ)·weight·Λ is kept for each, with half of its weight after a
// window in which it did not come, and so on for `remembered` windows.
//
// A request that cannot be split may need more than its turn gives. It is let through if
// nobody is below the tenant and nobody is expected. What it takes beyond the tenant's part is
// a debt: it counts as if it were out in the windows after this one, and one part is paid
// off in each. Otherwise who asks for nearly everything at once would get that in each window.
//
// Edges that lend credits to a tenant say what they expect to need. The sums of that tell each of
// them how scarce the whole budget is, see Outlook. They never matter to who may have more.
//
// The zero Pot is one of which nobody has asked. All of it follows from the accounts.
// Not safe for concurrent use.
//
// Invariant: out is the sum of Out over the accounts of this window, levels has exactly these,
// and past[i] is the weight of the accounts whose last window was i+1 windows ago. demand is the
// sum of Demand over the accounts of this window, and lastDemand over those of the one before.
type Pot struct {
	window             int64
	out                escrow.Credits
	past               [remembered]uint64
	demand, lastDemand Demand
	levels             levels
}

const (
	// remembered is for how many windows a tenant is expected that does not come.
	remembered = 4
	// longestDebt is after how many windows without a request a debt is forgotten.
	longestDebt = 1000
)

// Take spends the cost of a request, or denies it, which changes nothing but that the tenant
// has asked: from then on it is one of those who share the window.
func (p *Pot) Take(a *Account, q *Ask) Answer {
	p.roll(q.Window)
	p.enter(a, q)
	if bug.Planted(bug.TenantEvicted) && q.Cost > q.Limit-p.out {
		p.Leave(a)
		*a = Account{}
		p.enter(a, q)
	}
	left := q.Limit - p.out
	may, early := q.Cost <= left, false
	if may {
		may, early = p.mayRise(a, q, q.Cost, true)
	}
	var r Answer
	switch {
	case q.Dry:
		r.Allowed = may
	case may:
		if had := a.Out + a.Debt + q.Cost; early && had > a.Share {
			a.Owed = min(had-a.Share, escrow.MaxCredits)
		}
		p.Move(a, q.Cost)
		left -= q.Cost
		r.Allowed = true
	default:
		r = p.Refuse(a, q)
	}
	r.Ceiling = max(a.Out, a.Share)
	r.Left = max(0, min(r.Ceiling-a.Out, left))
	return r
}

// Refuse counts a request that is denied. The answer says why, and nothing else.
func (p *Pot) Refuse(a *Account, q *Ask) (r Answer) {
	if q.Cost > q.Limit-p.out {
		r.refuse(a, true, q.Length-q.Passed)
	} else {
		r.refuse(a, false, max(1, min((q.Length-q.Passed)/8, 1000))) // more becomes free as time passes
	}
	return r
}

// HeldBack returns what is kept for tenants that are expected. It changes nothing, so several
// goroutines may call it at once.
func (p *Pot) HeldBack(q *Ask) escrow.Credits {
	now := *p
	now.roll(q.Window)
	e := now.expected()
	return max(0, min(q.Limit-now.out, heldBack(e, now.levels.all().weight+e, q)))
}

func heldBack(expected, all uint64, q *Ask) escrow.Credits {
	return escrow.Credits(mulDiv(uint64(q.Limit), expected*restOf(q.Passed, q.Length), max(1, all)*parts))
}

// Room has a tenant ask for whatever it can get, and returns how much that is. It is
// negative if more is out than the limit. Move then says how much it took.
func (p *Pot) Room(a *Account, q *Ask) escrow.Credits {
	p.roll(q.Window)
	p.enter(a, q)
	left := q.Limit - p.out
	if left <= 0 {
		return left
	}
	return escrow.Credits(sort.Search(int(left), func(n int) bool {
		may, _ := p.mayRise(a, q, escrow.Credits(n+1), false)
		return !may
	}))
}

// Move gives a tenant more of the window for which it asked last, or takes back what it
// returned.
func (p *Pot) Move(a *Account, by escrow.Credits) {
	a.Out += by
	p.out += by
	p.levels.move(a.node, a.height(), uint64(a.Weight))
}

// height is the level of the tenant times its weight.
func (a *Account) height() uint64 { return uint64(a.Out + a.Debt) }

// Until returns the number of the first window in which the account does not matter any
// more. Whoever keeps it may then forget it, after a Leave.
func (*Pot) Until(a *Account) int64 {
	return a.Window + 1 + max(remembered, min(longestDebt, int64(a.Owed/max(1, a.Share))+1))
}

// roll begins a window, in constant time.
func (p *Pot) roll(window int64) {
	n := window - p.window
	if n <= 0 {
		return
	}
	var past [remembered]uint64
	p.lastDemand = Demand{}
	if n == 1 {
		p.lastDemand = p.demand
	}
	if n <= remembered {
		past[n-1] = p.levels.all().weight
		copy(past[n:], p.past[:])
	}
	p.window, p.out, p.past, p.demand = window, 0, past, Demand{}
	p.levels.clear()
}

// enter makes the tenant one of this window, with the weight that it has now.
func (p *Pot) enter(a *Account, q *Ask) {
	switch {
	case a.Weight == 0 || a.Window != p.window:
		p.Leave(a)
		a.Debt = 0
		if n, part := p.window-a.Window-1, max(1, a.Share); a.Owed > 0 && n <= int64(a.Owed/part) {
			a.Debt = a.Owed - escrow.Credits(n)*part
		}
		a.Window, a.Weight, a.Out, a.Refused, a.Spent = p.window, q.Weight, 0, 0, 0
		a.Demand = Demand{}
		a.node = p.levels.insert(a.height(), uint64(a.Weight))
		a.Share = p.part(a, q.Limit)
		a.Owed = max(0, a.Debt-max(1, a.Share))
	case a.Weight != q.Weight:
		a.Weight = q.Weight
		p.levels.move(a.node, a.height(), uint64(a.Weight))
		fallthrough
	default:
		a.Share = p.part(a, q.Limit)
	}
}

// part returns what the weight of a tenant gives it of the limit.
func (p *Pot) part(a *Account, limit escrow.Credits) escrow.Credits {
	return escrow.Credits(mulDiv(uint64(limit), uint64(a.Weight), p.levels.all().weight+p.expected()))
}

func (p *Pot) expected() uint64 { return expected(&p.past) }

// expected is the weight of the tenants that may still come, see Pot.
func expected(past *[remembered]uint64) (weight uint64) {
	for i, w := range past {
		weight += w >> i
	}
	if bug.Planted(bug.TenantUnexpected) {
		return 0
	}
	return weight
}

// parts is into how many parts a window is divided.
const parts = 1024

// restOf returns how many parts are left, from 1 to all.
func restOf(passed, length escrow.Millis) uint64 { return parts - uint64(passed)*parts/uint64(length) }

// mayRise reports whether the rule of a Pot lets a tenant have more, of which there is
// enough. whole says that it cannot be split. It is early if that is so only because nobody is
// below the tenant.
func (p *Pot) mayRise(a *Account, q *Ask, more escrow.Credits, whole bool) (may, early bool) {
	had, weight := a.height(), uint64(a.Weight)
	own := sums{weight, had}
	to := had + uint64(more) // z = to/weight
	below := p.levels.below(to, weight).less(own)
	expected := p.expected()
	if expected == 0 {
		if below.weight == 0 {
			return true, false
		}
		if (whole || more == 1) && p.levels.below(had, weight).weight == 0 {
			return true, true
		}
	}
	rest := restOf(q.Passed, q.Length)
	passed := parts - rest
	all := p.levels.all().weight + expected

	// The second amount is the smaller one below the level (z − (1−τ)·Λ)·τ/(2−τ).
	var slow sums
	one := uint64(1) << min(40, 61+bits.Len64(weight)-bits.Len64(to)) // as fine as fits
	if z, part := mulDiv(to, one, weight), mulDiv(uint64(q.Limit)*rest, one, all*parts); z > part && passed > 0 {
		level := mulDiv(z-part, passed, parts+rest)
		if slow = p.levels.below(level, one); less(had, weight, level, one) {
			slow = slow.less(own)
		}
	}
	keep := mulDiv(uint64(q.Limit), (slow.weight+expected)*rest, all*parts)
	if passed > 0 {
		keep += mulDiv(slow.out, 2*rest, passed)
	}
	fast := below.less(slow)
	free := uint64(q.Limit-p.out-more) + fast.out // z·fast.weight − fast.out + keep <= what is left
	return free >= keep && !less(free-keep, fast.weight, to, weight), false
}

// Out returns what tenants have of a window.
func (p *Pot) Out(window int64) escrow.Credits {
	if window != p.window {
		return 0
	}
	return p.out
}

// Leave takes an account out that will not be kept.
func (p *Pot) Leave(a *Account) {
	switch ago := p.window - a.Window; {
	case a.Weight == 0:
	case ago == 0:
		p.levels.remove(a.node)
		p.out -= a.Out
		p.demand.add(a.Demand, -1)
	case ago <= remembered:
		p.past[ago-1] -= uint64(a.Weight)
		if ago == 1 {
			p.lastDemand.add(a.Demand, -1)
		}
	}
}

// Load puts an account back that was kept, for example in a snapshot. They may come in any
// order, each once, before the first Take.
func (p *Pot) Load(a *Account) {
	p.roll(a.Window)
	switch ago := p.window - a.Window; {
	case ago == 0:
		a.node = p.levels.insert(a.height(), uint64(a.Weight))
		p.out += a.Out
		p.demand.add(a.Demand, 1)
	case ago <= remembered:
		p.past[ago-1] += uint64(a.Weight)
		if ago == 1 {
			p.lastDemand.add(a.Demand, 1)
		}
	}
}

// Expect makes the account of a tenant that has never asked. It is expected in a window as if it had asked in
// the one before.
func (p *Pot) Expect(a *Account, window int64, weight Weight) {
	p.roll(window)
	*a = Account{Window: window - 1, Weight: weight}
	p.Load(a)
}

// Check reports a broken invariant, given all accounts.
func (p *Pot) Check(all iter.Seq[*Account]) error {
	var again Pot
	for a := range all {
		a := *a
		again.Load(&a)
	}
	again.roll(p.window)
	if again.out != p.out || again.past != p.past || again.levels.all() != p.levels.all() {
		return fmt.Errorf("window %d has %d out, levels %+v and past %v; by the accounts it has %d, %+v and %v",
			p.window, p.out, p.levels.all(), p.past, again.out, again.levels.all(), again.past)
	}
	if again.demand != p.demand || again.lastDemand != p.lastDemand {
		return fmt.Errorf("window %d has the demand %+v, and before %+v; by the accounts it is %+v and %+v", p.window, p.demand, p.lastDemand, again.demand, again.lastDemand)
	}
	return nil
}
