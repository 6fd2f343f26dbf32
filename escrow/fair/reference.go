package fair

import (
	"fmt"
	"iter"
	"slices"

	"github.com/tkcoord/tkcoord/escrow"
)

// A Reference shares as the ThrottleKit contract does. Each tenant that has asked in the
// window is guaranteed ⌊weight·limit/weight of all⌋, which becomes less when others come. It may
// exceed that by what nobody is guaranteed, at most by the cost of one request. Who does not
// use its guarantee keeps it until the window ends, and nothing is remembered after that.
//
// The zero Reference is one of which nobody has asked. Not safe for concurrent use.
type Reference struct {
	window  int64
	used    escrow.Credits
	weight  uint64
	classes []class
}

// A class has the tenants of one weight, so that all have the same guarantee. In its levels
// each has weight 1: they are in the order of what they used, and are counted.
type class struct {
	weight Weight
	levels levels
}

// Take decides a request.
func (p *Reference) Take(a *Account, q *Ask) Answer {
	p.roll(q.Window)
	p.enter(a, q.Weight)
	a.Share = p.guarantee(a.Weight, q.Limit)
	left := q.Limit - p.used
	ceiling := a.Share
	switch {
	case q.Cost > left:
		ceiling = max(a.Share, a.Out)
	case a.Out+q.Cost > a.Share:
		free := left - p.reserved(a, q.Limit)
		ceiling += max(0, min(a.Out+q.Cost-a.Share, q.Cost, free))
	}
	r := Answer{Allowed: q.Cost <= left && a.Out+q.Cost <= ceiling, Ceiling: ceiling}
	switch {
	case q.Dry:
	case r.Allowed:
		a.Out += q.Cost
		p.used += q.Cost
		p.classOf(a.Weight).move(a.node, uint64(a.Out), 1)
	default:
		r.refuse(a, q.Cost > left, q.Length-q.Passed)
	}
	r.Left = max(0, ceiling-a.Out)
	return r
}

func (p *Reference) guarantee(w Weight, limit escrow.Credits) escrow.Credits {
	return escrow.Credits(mulDiv(uint64(limit), uint64(w), p.weight))
}

// reserved returns what is left of the guarantees of all but a.
func (p *Reference) reserved(a *Account, limit escrow.Credits) escrow.Credits {
	sum := -max(0, a.Share-a.Out)
	for i := range p.classes {
		g := p.guarantee(p.classes[i].weight, limit)
		below := p.classes[i].levels.below(uint64(g), 1)
		sum += g*escrow.Credits(below.weight) - escrow.Credits(below.out)
	}
	return sum
}

func (p *Reference) roll(window int64) {
	if window > p.window {
		*p = Reference{window: window}
	}
}

func (p *Reference) enter(a *Account, w Weight) {
	switch {
	case a.Weight == 0 || a.Window != p.window:
		*a = Account{Window: p.window}
	case a.Weight == w:
		return
	default:
		p.Leave(a)
		p.used += a.Out
	}
	a.Weight = w
	a.node = p.classOf(w).insert(uint64(a.Out), 1)
	p.weight += uint64(w)
}

// classOf returns the tenants of a weight, of which there may be none yet.
func (p *Reference) classOf(w Weight) *levels {
	i := slices.IndexFunc(p.classes, func(c class) bool { return c.weight == w })
	if i < 0 {
		i = len(p.classes)
		p.classes = append(p.classes, class{weight: w})
	}
	return &p.classes[i].levels
}

// Until returns the number of the first window in which the account does not matter any
// more.
func (*Reference) Until(a *Account) int64 { return a.Window + 1 }

// HeldBack returns nothing: nobody is expected.
func (*Reference) HeldBack(*Ask) escrow.Credits { return 0 }

// Out returns what tenants have of a window.
func (p *Reference) Out(window int64) escrow.Credits {
	if window != p.window {
		return 0
	}
	return p.used
}

// Leave takes an account out that will not be kept.
func (p *Reference) Leave(a *Account) {
	if a.Window == p.window {
		p.classOf(a.Weight).remove(a.node)
		p.weight -= uint64(a.Weight)
		p.used -= a.Out
	}
}

// Load puts an account back that was kept, see Pot.Load.
func (p *Reference) Load(a *Account) {
	p.roll(a.Window)
	if a.Window < p.window {
		return
	}
	a.node = p.classOf(a.Weight).insert(uint64(a.Out), 1)
	p.weight += uint64(a.Weight)
	p.used += a.Out
}

// Check reports sums that are wrong, given all accounts.
func (p *Reference) Check(all iter.Seq[*Account]) error {
	var again Reference
	for a := range all {
		a := *a
		again.Load(&a)
	}
	again.roll(p.window)
	if again.used != p.used || again.weight != p.weight {
		return fmt.Errorf("window %d has %d used and weight %d; by the accounts it has %d and %d", p.window, p.used, p.weight, again.used, again.weight)
	}
	return nil
}
