package fsm

import (
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// minimumKey appends to b the table key of the escrow in which a region counts its minimum of a key. Unless
// the policy spends its minimum first, that escrow is separate from the one with the root's grants, so its
// windows need not be those of the root.
func (p *policyState) minimumKey(b, key []byte) []byte {
	switch {
	case p.SpendsMinimumFirst():
		return escrowKey(b, p.Name, false, key)
	case p.Kind == policy.FairShare: // The tenants share one minimum.
		key = nil
	}
	return append(append(append(b, p.Name...), minimumSeparator), key...)
}

// Minimums answers queries about the guaranteed minimums of a region. Its methods only read, like Machine.Test.
type Minimums struct{ m *Machine }

// Minimums returns the queries about guaranteed minimums.
func (m *Machine) Minimums() Minimums { return Minimums{m} }

// MayCover reports whether this cluster is a region that may have credits left of its guaranteed
// minimum for a key, when its clock shows now.
func (s Minimums) MayCover(name, key string, now clock.Millis) bool {
	p := s.m.lookUpPolicy([]byte(name))
	if p == nil || p.minimum.Credits == 0 {
		return false
	}
	x := s.m.regions.findEscrow(p.minimumKey(nil, []byte(key)))
	return x == nil || x.Free() > 0 || x.Minimum+x.Forfeited < p.minimum.Credits ||
		s.m.regions.parent.Earliest(now) >= x.Window().End
}

// Has reports whether the named policy configures a guaranteed minimum, or this region has kept one.
func (s Minimums) Has(name string) bool {
	p := s.m.lookUpPolicy([]byte(name))
	return p != nil && (p.RegionMinimum > 0 || p.minimum.Credits > 0)
}

// payFromMinimums decides a charge with Charge.FromMinimum. ModeAll charges nothing unless all enforced parts are
// covered, and then charges a part in shadow mode only if it is covered too. An incurred part that is not covered uses up
// the rest of its minimum.
func (c *charging) payFromMinimums(res *Result) error {
	e := &c.m.regions
	parts := make([]escrowPart, len(c.requested))
	var needed []escrowPart
	for i := range c.requested {
		q := &c.requested[i]
		if err := q.policy.checkPlan(q.requested.Plan); err != nil {
			return err
		}
		parts[i] = q.inEscrow()
		if c.mode == ModeAll && !q.isShadow {
			needed = append(needed, parts[i])
		}
	}
	isAdmitted := e.minimumsCover(needed)
	// The enforced parts come first, so that no part in shadow mode takes their credits.
	for _, inShadow := range [...]bool{false, true} {
		for i := range c.requested {
			q := &c.requested[i]
			if q.isShadow != inShadow {
				continue
			}
			isCovered := isAdmitted && (c.mode == ModeAll && !q.isShadow || e.minimumsCover(parts[i:i+1]))
			if !isCovered && !q.isIncurred {
				continue
			}
			d := e.chargeMinimum(&parts[i], q.requested)
			if isCovered {
				c.report(res, i, d, Balance{})
			}
		}
	}
	return nil
}

// minimumsCover reports whether the region's minimums can pay for all parts together.
func (e *regionEngine) minimumsCover(parts []escrowPart) bool {
	sums := sumCosts(parts)
	for i, x := range sums {
		o, cost := e.offerMinimum(x.policy, x.key), max(1, x.cost)
		if o.Available < cost {
			return false
		}
		if x.policy.Kind != policy.FairShare {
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
		if p.Kind == policy.FairShare {
			e.m.fair.takeOfMinimum(p, x.key, cost, o.Minimum+o.Forfeited, false)
		}
	}
	// The limit in a grant of the root reflects the key's record.
	limit := p.inheritedLimit(x.key, e.findEscrow(escrowKey(e.key[:0], p.Name, false, x.key)))
	if plan := p.plans.Named(requested.Plan); plan != nil && p.Kind != policy.FairShare {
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
	s := e.editEscrowAt(e.key)
	if s == nil {
		if _, ok := in.MinimumWindow(); !ok || e.checkEscrowCapacity(p, key) != nil {
			return offer{}
		}
		s = e.newEscrow(p)
	}
	s.removeFromSums()
	defer s.addToSums()
	return offer{s, s.OfferMinimum(&in)}
}
