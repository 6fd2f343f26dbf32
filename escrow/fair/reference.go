package fair

import (
	"fmt"
	"iter"
	"slices"

	"github.com/tkcoord/tkcoord/escrow"
)

// A Reference divides a budget as the ThrottleKit contract specifies. Each tenant that has made a
// request in the window is guaranteed ⌊weight·limit/total weight⌋, which shrinks as more tenants
// arrive. A tenant may exceed its guarantee with credits that are guaranteed to no one, by at most
// the cost of one request. An unused guarantee stays reserved until the window ends, and nothing
// carries over to the next window.
//
// The zero Reference has seen no requests. A Reference is not safe for concurrent use.
type Reference struct {
	// window is the number of the current window. used and weight are the total credits and the
	// total weight of the tenants that have made a request in it.
	window  int64
	used    escrow.Credits
	weight  uint64
	classes []class
}

// A class groups the tenants of one weight, which all have the same guarantee. In the class's
// levels tree every tenant has weight 1, so the tree orders tenants by usage and a sum of weights
// is a count of tenants.
type class struct {
	weight Weight
	levels levels
}

// Take allows a request and spends its cost, or denies it.
func (p *Reference) Take(a *Account, q *Request) Result {
	p.advanceWindow(q.Window)
	p.activate(a, q.Weight)
	a.Share = p.guarantee(a.Weight, q.Limit)
	left := q.Limit - p.used
	allowance := a.Share
	switch {
	case q.Cost > left:
		allowance = max(a.Share, a.Credits)
	case a.Credits+q.Cost > a.Share:
		free := left - p.reserved(a, q.Limit)
		allowance += max(0, min(a.Credits+q.Cost-a.Share, q.Cost, free))
	}
	r := Result{Allowed: q.Cost <= left && a.Credits+q.Cost <= allowance, Allowance: allowance}
	switch {
	case q.DryRun && !r.Allowed:
		r.refuse(new(Account), q.Cost > left, q.Length-q.Elapsed) // A dry run does not count as a denial.
	case q.DryRun:
	case r.Allowed:
		a.Credits += q.Cost
		p.used += q.Cost
		p.classOf(a.Weight).move(a.node, uint64(a.Credits), 1)
	default:
		r.refuse(a, q.Cost > left, q.Length-q.Elapsed)
	}
	r.Left = max(0, allowance-a.Credits)
	return r
}

// guarantee returns the part of limit that is guaranteed to a tenant with weight w.
func (p *Reference) guarantee(w Weight, limit escrow.Credits) escrow.Credits {
	return escrow.Credits(mulDiv(uint64(limit), uint64(w), p.weight))
}

// reserved returns the sum of the unused guarantees of all tenants other than a.
func (p *Reference) reserved(a *Account, limit escrow.Credits) escrow.Credits {
	sum := -max(0, a.Share-a.Credits)
	for i := range p.classes {
		g := p.guarantee(p.classes[i].weight, limit)
		below := p.classes[i].levels.below(uint64(g), 1)
		sum += g*escrow.Credits(below.weight) - escrow.Credits(below.credits)
	}
	return sum
}

func (p *Reference) advanceWindow(window int64) {
	if window > p.window {
		*p = Reference{window: window}
	}
}

// activate adds the tenant to the current window if necessary, and sets its weight to w.
func (p *Reference) activate(a *Account, w Weight) {
	switch {
	case a.Window != p.window:
		*a = Account{Window: p.window}
	case a.Weight == w:
		return
	default:
		p.Remove(a)
		p.used += a.Credits
	}
	a.Weight = w
	a.node = p.classOf(w).insert(uint64(a.Credits), 1)
	p.weight += uint64(w)
}

// classOf returns the tree of the tenants with weight w, and creates it if necessary.
func (p *Reference) classOf(w Weight) *levels {
	i := slices.IndexFunc(p.classes, func(c class) bool { return c.weight == w })
	if i < 0 {
		i = len(p.classes)
		p.classes = append(p.classes, class{weight: w})
	}
	return &p.classes[i].levels
}

// ExpiryWindow returns the number of the first window in which the account no longer affects any
// decision.
func (*Reference) ExpiryWindow(a *Account) int64 { return a.Window + 1 }

// HeldBack returns 0, because a Reference holds nothing back for absent tenants.
func (*Reference) HeldBack(*Request) escrow.Credits { return 0 }

// Granted returns the total credits that tenants have in the given window, or 0 if it is not the
// current window.
func (p *Reference) Granted(window int64) escrow.Credits {
	if window != p.window {
		return 0
	}
	return p.used
}

// Remove subtracts an account from the sums. Call it before deleting the account.
func (p *Reference) Remove(a *Account) {
	if a.Window == p.window {
		p.classOf(a.Weight).remove(a.node)
		p.weight -= uint64(a.Weight)
		p.used -= a.Credits
	}
}

// Load adds a stored account; see Allocator.Load.
func (p *Reference) Load(a *Account) {
	p.advanceWindow(a.Window)
	if a.Window < p.window {
		return
	}
	a.node = p.classOf(a.Weight).insert(uint64(a.Credits), 1)
	p.weight += uint64(a.Weight)
	p.used += a.Credits
}

// Check rebuilds the sums from all accounts and returns an error if they differ.
func (p *Reference) Check(all iter.Seq[*Account]) error {
	var rebuilt Reference
	for a := range all {
		a := *a
		rebuilt.Load(&a)
	}
	rebuilt.advanceWindow(p.window)
	if rebuilt.used != p.used || rebuilt.weight != p.weight {
		return fmt.Errorf("window %d has %d used and weight %d; by the accounts it has %d and %d",
			p.window, p.used, p.weight, rebuilt.used, rebuilt.weight)
	}
	return nil
}
