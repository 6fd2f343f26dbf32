package fsm

import (
	"maps"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// The allocator counts leased credits like spent ones. A tenant's own leases can therefore make it
// seem to have had its share, and the leases of all tenants can make the budget seem exhausted.
// This file recalls such leases before a request is denied.

// leasingTenants lists the tenants of one Fair policy that have had unspent leased credits in one
// window. It is derived from the ledgers. A replica that has restored a snapshot lists fewer
// tenants than the others, so listing a tenant without unspent credits must have no effect.
type leasingTenants struct {
	window int64 // see policyState.windowNumber
	names  map[string]struct{}
}

// noteLeasing records that a tenant's ledger b has unspent credits.
func (e *fairEngine) noteLeasing(p *policyState, tenant []byte, b *budget) {
	window, all := p.windowNumber(p.Cadence.At(b.Window().Start).End), e.leasing[p.statesID]
	if all.names == nil || window > all.window {
		all = leasingTenants{window: window, names: make(map[string]struct{})}
		e.leasing[p.statesID] = all
	}
	if _, listed := all.names[string(tenant)]; !listed && window == all.window {
		all.names[string(tenant)] = struct{}{}
	}
}

// rebuildLeasing recomputes e.leasing from the ledgers.
func (e *fairEngine) rebuildLeasing() {
	clear(e.leasing)
	if e.accounts.Len() == 0 {
		return
	}
	for key, b := range e.m.ledgers.all(&e.m.state) {
		if p := e.m.owner(b.policy); p != nil && p.Kind == policy.Fair && b.Unspent() > 0 && b.maxLeaseTTL > 0 {
			e.noteLeasing(p, []byte(key[4:]), b)
		}
	}
}

// leasingBudget returns a tenant's ledger if it has unspent credits that the allocator counts. It
// returns nil otherwise.
func (e *fairEngine) leasingBudget(p *policyState, tenant []byte) *budget {
	b := e.m.ledgers.liveBudget(p, tenant)
	if b == nil || b.Unspent() == 0 || b.maxLeaseTTL == 0 || p.windowIsStale(b, e.m.now) {
		return nil
	}
	return b
}

// hasLeases reports whether a tenant has leased credits that may be unspent.
func (e *fairEngine) hasLeases(p *policyState, tenant []byte) bool {
	return e.leasingBudget(p, tenant) != nil
}

// tenantsWithLeases returns the sorted names of the tenants for which leasingBudget returns a
// ledger.
func (e *fairEngine) tenantsWithLeases(p *policyState) []string {
	names := e.leasing[p.statesID].names
	maps.DeleteFunc(names, func(name string, _ struct{}) bool { return e.leasingBudget(p, []byte(name)) == nil })
	return slices.Sorted(maps.Keys(names))
}

// scarceBelow returns the number of credits at which the common budget of a Fair policy counts as
// nearly exhausted. The tenants have no common typical cost from which to compute a floor, so the
// result also grows with the limit.
func (p *policyState) scarceBelow() escrow.Credits { return max(escrow.FloorRequests, p.Limit/64) }

// mayRecallOthers reports whether a request may recall the leases of other tenants. missing is the
// request's cost minus the unleased credits of the common budget, and remaining is the rest of its
// own tenant's share. A denied request is not charged, so a large request that exceeds that share
// must not be able to cancel the leases of all other tenants.
func (p *policyState) mayRecallOthers(cost, missing, remaining escrow.Credits) bool {
	return missing > 0 && (cost <= remaining || cost-missing <= p.scarceBelow())
}

// restOfShare returns how much of its share a tenant is not known to have used.
func (e *fairEngine) restOfShare(p *policyState, tenant []byte) (rest escrow.Credits) {
	if a := e.accounts.Get(e.m.tableKey(p.statesID, tenant)); a != nil {
		rest = a.Share - a.Credits
	}
	if b := e.leasingBudget(p, tenant); b != nil {
		rest += b.Unspent()
	}
	return rest
}

// recallCredits implements Machine.recallCredits for a tenant. It recalls the tenant's own leases,
// and those of all tenants if mayRecallOthers allows that. earlier is the total cost that the same
// command charges to other tenants before this one.
func (e *fairEngine) recallCredits(p *policyState, k *locatedKey, cost, earlier escrow.Credits, d *strategy.Decision) *Wait {
	if p.isOnHold(nil, e.m.now) || cost > p.Limit {
		return nil
	}
	tenant := k.key
	tested := e.charge(p, &locatedKey{key: tenant, requested: k.requested, at: e.m.locateKey(p, tenant)}, cost, true)
	candidates, missing := []string{string(tenant)}, e.missingCredits(p, cost+earlier)
	if tested.Allowed && missing <= 0 || tested.Overflow {
		return nil
	}
	if p.mayRecallOthers(cost, missing, e.restOfShare(p, tenant)) {
		candidates = e.tenantsWithLeases(p)
	}
	var recallable escrow.Credits
	candidates = slices.DeleteFunc(candidates, func(name string) bool {
		before := recallable
		if b := e.leasingBudget(p, []byte(name)); b != nil {
			recallable += b.Leased(e.m.now, e.m.sessions.isCurrent).Recallable
		}
		return recallable == before
	})
	if recallable < max(1, missing) {
		return nil
	}
	var deadline clock.Millis
	for _, name := range candidates {
		deadline = max(deadline, e.m.ledgers.recallReturns(p, []byte(name)))
	}
	end := clock.Millis(tested.ResetAt)
	*d = denialWhileWaiting(escrow.Credits(tested.Limit), escrow.Credits(tested.Remaining), e.m.now, end)
	return p.newWait(tenant, cost, min(deadline, end), true)
}

// recallEarly is called after an admission of the given cost. If the admission has made the common
// budget scarce, or taken it to the floor, recallEarly recalls the leases of all tenants before a
// request has to wait for them.
func (e *fairEngine) recallEarly(p *policyState, cost escrow.Credits) {
	left := -e.missingCredits(p, 0)
	crossed := func(mark escrow.Credits) bool { return left <= mark && left+cost > mark }
	if !crossed(p.scarceBelow()) && !crossed(escrow.FloorRequests) {
		return
	}
	for _, name := range e.tenantsWithLeases(p) {
		if e.leasingBudget(p, []byte(name)).NeedsEarlyRecall(0) {
			e.m.ledgers.recallReturns(p, []byte(name))
		}
	}
}

// missingCredits returns by how much cost exceeds the credits of the common budget that are neither
// spent nor leased. The result is negative if credits would be left.
func (e *fairEngine) missingCredits(p *policyState, cost escrow.Credits) escrow.Credits {
	return cost - p.sharedLimit(e.m.now) + e.allocatorOf(p).Granted(p.windowNumber(p.Cadence.At(e.m.now).End))
}

// explainDenial sets the reason of d, the allocator's denial of a tenant's request with the given
// cost.
func (e *fairEngine) explainDenial(p *policyState, tenant []byte, cost escrow.Credits, d *strategy.Decision) {
	missing := e.missingCredits(p, cost)
	switch {
	case cost > p.Limit:
		d.MarkTooLarge()
	case missing <= 0:
		d.Reason = strategy.ReasonFairShare
	case !p.hasUnspentLeases():
		d.Reason = strategy.ReasonLimit
	case !p.mayRecallOthers(cost, missing, e.restOfShare(p, tenant)):
		d.Reason, d.RetryAfter = strategy.ReasonFairShare, min(d.RetryAfter, int64(minLeasedRetry))
	default:
		var all leasedCredits
		for _, name := range e.tenantsWithLeases(p) {
			all.add(e.m, &e.leasingBudget(p, []byte(name)).Ledger)
		}
		all.explainShortfall(d, missing, e.m.now)
	}
}

// awaitsAnswers reports whether a holder has yet to answer a recall under the policy.
func (e *fairEngine) awaitsAnswers(p *policyState) bool {
	for name := range e.leasing[p.statesID].names { // any order: the result is the same
		if b := e.leasingBudget(p, []byte(name)); b != nil && b.AwaitsAnswers(e.m.now) {
			return true
		}
	}
	return false
}
