package fsm

import (
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// SpendMinimum is the command with which a region pays for a request from its guaranteed minimums, after
// the root could not be reached or had nothing left but those minimums. Its Result is like that of a
// Consume, without balances. A part that is not allowed is not covered, which does not mean that its key
// has reached the limit. A part is charged under its policy and under all windows of that policy.
type SpendMinimum struct {
	// Parts has 1 to MaxCheckKeys elements, whose Limit is ignored. A Cost of 0 charges nothing, and is
	// covered if at least one credit is left.
	Parts []Part
	Mode  SpendMode
}

// A SpendMode says which parts of a SpendMinimum are charged.
type SpendMode uint8

const (
	// SpendAll charges nothing unless all enforced parts are covered. A part in shadow mode is then charged
	// only if it is covered too.
	SpendAll SpendMode = iota
	// SpendEach charges each part that is covered, from the first to the last.
	SpendEach
	// SpendIncurred is like SpendEach for costs that were already incurred. A part that is not covered uses
	// up the rest of its minimum.
	SpendIncurred
)

func (*SpendMinimum) kind() Kind { return KindSpendMinimum }

// Validate returns an error if a field is out of range.
func (c *SpendMinimum) Validate() error { return validateByDecoding(c, (*reader).spendMinimum) }

func (c *SpendMinimum) append(b []byte) []byte {
	return appendList(append(b, byte(c.Mode)), c.Parts, func(b []byte, p *Part) []byte {
		return appendRequested(appendAmount(b, p.Policy, p.Key, p.Cost), p.Requested)
	})
}

func (r *reader) spendMinimum() *SpendMinimum {
	c := &SpendMinimum{Mode: SpendMode(r.count(uint64(SpendIncurred)))}
	c.Parts = readList(r, MaxCheckKeys, func(r *reader) Part {
		return Part{Policy: r.policyName(), Key: string(r.key()), Cost: int64(r.count(strategy.MaxCost)), Requested: r.requested()}
	})
	if len(c.Parts) == 0 {
		r.fail("a spending of minimums has no parts")
	}
	return c
}

// minimumKey appends to b the table key of the escrow in which a region counts its minimum of a key. Unless
// the policy spends its minimum first, that escrow is separate from the one with the root's grants, so its
// windows need not be those of the root.
func (p *policyState) minimumKey(b, key []byte) []byte {
	switch {
	case p.SpendsMinimumFirst():
		return escrowKey(b, p.Name, false, key)
	case p.Kind == policy.Fair: // The tenants share one minimum.
		key = nil
	}
	return append(append(append(b, p.Name...), minimumSeparator), key...)
}

// Minimums answers queries about the guaranteed minimums of a region. Its methods only read, like Peek.
type Minimums struct{ m *Machine }

// MinimumsOf returns the queries for m.
func MinimumsOf(m *Machine) Minimums { return Minimums{m} }

// MayCover reports whether this cluster is a region that may have credits left of its guaranteed
// minimum for a key, when its clock shows now.
func (s Minimums) MayCover(name, key string, now clock.Millis) bool {
	p := s.m.policies.Get([]byte(name))
	if p == nil || p.minimum.Credits == 0 {
		return false
	}
	x := s.m.regions.escrows.Get(p.minimumKey(nil, []byte(key)))
	return x == nil || x.Free() > 0 || x.Minimum+x.Forfeited < p.minimum.Credits ||
		s.m.regions.parent.Earliest(now) >= x.Window().End
}

// Has reports whether the named policy configures a guaranteed minimum, or this region has kept one.
func (s Minimums) Has(name string) bool {
	p := s.m.policies.Get([]byte(name))
	return p != nil && (p.RegionMinimum > 0 || p.minimum.Credits > 0)
}

// spendMinimum executes a SpendMinimum.
func (e *regionEngine) spendMinimum(c *SpendMinimum) Result {
	res := Result{Decisions: e.m.allocDecisions(len(c.Parts))}
	res.Consumed = &Consumed{make([]Balance, len(c.Parts))}
	// limits has, for each part, its cost under its policy and under each window that is enforced.
	limits := make([][]escrowPart, len(c.Parts))
	for i, part := range c.Parts {
		p, err := e.m.policyFor([]byte(part.Policy), policy.Stack)
		if err != nil {
			return Result{Err: err}
		}
		if err := p.checkPlan(part.Requested.Plan); err != nil {
			return Result{Err: err}
		}
		windows := slices.DeleteFunc(p.windowsOf(e.m.policies.Edit), func(w *policyState) bool { return w.Shadow && !p.Shadow })
		for _, q := range append([]*policyState{p}, windows...) {
			limits[i] = append(limits[i], escrowPart{q, []byte(part.Key), escrow.Credits(part.Cost)})
		}
	}
	enforced := slices.DeleteFunc(slices.Clone(limits), func(part []escrowPart) bool { return part[0].policy.Shadow })
	if c.Mode == SpendAll && !e.minimumsCover(slices.Concat(enforced...)) {
		return res
	}
	for i, part := range c.Parts {
		p := limits[i][0].policy
		covered := c.Mode == SpendAll && !p.Shadow || e.minimumsCover(limits[i])
		if !covered && c.Mode != SpendIncurred {
			continue
		}
		d := e.chargeMinimum(&limits[i][0], part.Requested)
		for _, x := range limits[i][1:] {
			d = joinDecisions(d, e.chargeMinimum(&x, part.Requested))
		}
		if covered {
			p.applyShadow(&d)
			res.Decisions[i] = d
		}
	}
	return res
}

// minimumsCover reports whether the region's minimums can pay for all parts together.
func (e *regionEngine) minimumsCover(parts []escrowPart) bool {
	sums := sumCosts(parts)
	for i, x := range sums {
		o, cost := e.offerMinimum(x.policy, x.key), max(1, x.cost)
		if o.Available < cost {
			return false
		}
		if x.policy.Kind != policy.Fair {
			continue
		}
		// As at the root, two tenants of one policy cannot be tested independently.
		hasOtherTenant := slices.ContainsFunc(sums[:i], func(y escrowPart) bool { return y.policy == x.policy })
		if hasOtherTenant || !e.m.fair.takeOfMinimum(x.policy, x.key, cost, o.Minimum+o.Forfeited, true) {
			return false
		}
	}
	return true
}

// chargeMinimum spends the cost of a part, or as much of it as the minimum has left, and returns the decision
// that admits the part.
func (e *regionEngine) chargeMinimum(x *escrowPart, requested policy.Requested) strategy.Decision {
	p := x.policy
	o := e.offerMinimum(p, x.key)
	if o.Available == 0 {
		return strategy.Decision{Allowed: true}
	}
	if cost := min(x.cost, o.Available); cost > 0 {
		o.removeFromSums()
		o.Spend(cost)
		o.addToSums()
		p.Counters.addWithoutHolder(cost, 0)
		if p.Kind == policy.Fair {
			e.m.fair.takeOfMinimum(p, x.key, cost, o.Minimum+o.Forfeited, false)
		}
	}
	// The limit in a grant of the root reflects the key's record.
	limit := p.inheritedLimit(x.key, e.escrows.Get(escrowKey(e.key[:0], p.Name, false, x.key)))
	if plan := p.plans.Named(requested.Plan); plan != nil && p.Kind != policy.Fair {
		limit = plan.CreditsOr(p.Limit)
	}
	return strategy.Decision{Allowed: true, Limit: int64(limit), Remaining: int64(o.Available), ResetAt: int64(o.Window().End)}
}

// offerMinimum returns what the region may spend of a key without the root. Unless Available is 0, the
// offer has an escrow.
func (e *regionEngine) offerMinimum(p *policyState, key []byte) offer {
	switch {
	case !p.inherited || p.minimum.Credits == 0:
		return offer{}
	case p.SpendsMinimumFirst():
		o, _ := e.offerOf(p, key) // An offer that fails has no credits.
		return o
	}
	in := region.Inputs{Policy: e.regionPolicy(p), Minimum: &p.minimum, Key: key, Parent: &e.parent, Term: e.m.term, Now: e.m.now}
	e.key = p.minimumKey(e.key[:0], key)
	s := e.escrows.Edit(e.key)
	if s == nil {
		if _, ok := in.MinimumWindow(); !ok || e.checkEscrowCapacity(p) != nil {
			return offer{}
		}
		s = e.newEscrow(p)
	}
	s.removeFromSums()
	defer s.addToSums()
	return offer{s, s.OfferMinimum(&in)}
}
