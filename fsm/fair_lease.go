package fsm

import (
	"iter"
	"maps"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/fair"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A tenantLease is the working state for one lease request of an edge under a fair share.
//
// The capacity of the tenant's ledger is the credits that the ledger has already leased plus the
// credits that the allocator still allows the tenant. The ledger counts only leases to edges. The
// tenant's account counts both leases and the requests that the cluster decides directly.
type tenantLease struct {
	*account
	at        cow.Location
	allocator *fair.Allocator
	request   fair.Request
	// available is how many more credits the allocator allows the tenant. It is negative if all
	// tenants together have more than the limit, because the limit was lowered or an incurred cost
	// exceeded it.
	available escrow.Credits
}

// newTenantLease makes the tenant active in the current window, and asks the allocator how many
// credits are available to it. need is how many more credits the edge needs.
func (e *fairEngine) newTenantLease(p *policyState, tenant []byte, need escrow.Credits) (*tenantLease, error) {
	k := e.m.resolveKey(p, tenant, policy.Requested{}, e.m.now)
	a, err := e.editAccount(p, &k)
	if err != nil {
		return nil, err
	}
	t := &tenantLease{
		account:   a,
		at:        k.at,
		allocator: e.allocatorOf(p),
		request:   p.fairRequest(k.limit.activeWeight(), max(1, need), e.m.now),
	}
	t.available = t.allocator.Available(&a.Account, &t.request)
	return t, nil
}

// findSupply implements source. It sets the capacity as if the tenant had the policy's whole
// budget, and marks a stale window as draining. Only fairEngine.grant replaces that capacity with
// what the allocator allows the tenant, because asking the allocator makes the tenant active, which
// an invalid request must not do. During a recovery hold, no request reaches fairEngine.grant, so
// findSupply makes the tenant active.
func (e *fairEngine) findSupply(a *locatedRequest) (*budget, error) {
	b, err := e.m.ledgers.findSupply(a)
	if a.supply.live && a.state.windowIsStale(b, e.m.now) {
		a.supply.draining = true
	}
	if err == nil && a.supply.onHold && a.want > a.used+a.returned {
		e.activateOnHold(a.state, e.m.plainKey(a.state, a.key))
	}
	return b, err
}

// grant implements source. It leases at most the credits that the allocator allows the tenant, and
// records the granted and returned credits in both the tenant's ledger and its account.
func (e *fairEngine) grant(a *locatedRequest, b *budget, resp *LeaseResponse) {
	if a.want == 0 && !a.supply.live { // A request for no credits must not make the tenant active.
		e.m.ledgers.respondWithoutGrant(resp, a.state, &a.supply, a.supply.capacity)
		return
	}
	if !e.m.ledgers.prepareGrant(a, b, resp) {
		return
	}
	t, err := e.newTenantLease(a.state, a.key, a.need-a.have.Granted)
	resp.Err = err
	if err != nil {
		return
	}
	b = e.m.ledgers.currentBudget(a, b)
	before := b.Outstanding()
	a.supply.capacity = min(before+max(0, t.available), escrow.MaxCredits)
	granted, retry := e.m.ledgers.raiseGrant(a, b, t.Share), clock.Millis(0)
	t.allocator.Adjust(&t.Account, b.Outstanding()-before)
	if b.Unspent() > 0 {
		e.noteLeasing(a.state, a.key, b)
	} else {
		delete(e.leasing[a.state.statesID].names, string(a.key))
	}
	o := b.Outlook()
	t.allocator.SetDemand(&t.Account, fair.Demand{Expect: o.Demand, Edges: int32(o.Holders)})
	if granted < a.need {
		r := t.allocator.Refuse(&t.Account, &t.request)
		retry = r.RetryAfter
		if !r.Exhausted {
			a.state.Counters.refusedForOthers++
		}
	}
	e.updateExpiry(a.state, t.at, t.account, t.allocator)
	e.m.ledgers.respondWithGrant(a, b, granted, retry, resp)
	t.fillResponse(resp, b.Unspent())
}

// countOverspent implements source. It records usage beyond the holder's grant in the tenant's
// ledger and the policy's counters, but not in the tenant's account.
func (e *fairEngine) countOverspent(a *locatedRequest, b *budget) { e.m.ledgers.countOverspent(a, b) }

// fillResponse adds the tenant's fair share to a lease response, and replaces resp.Left and the demand
// and holders in resp.Outlook, which describe the tenant's ledger, with the values for the policy's
// whole budget. Edges need those to judge whether credits are scarce. resp.Left stays 0 if the
// tenant may not have more credits now, however many remain for other tenants. unspent is the
// number of the tenant's leased credits that may be unspent.
func (t *tenantLease) fillResponse(resp *LeaseResponse, unspent escrow.Credits) {
	if resp.Left > 0 {
		resp.Left = max(0, t.request.Limit-t.allocator.Granted(t.request.Window))
	}
	if t.available < 0 { // The tenants have more than the limit, so a TTL of 0 recalls the lease.
		resp.TTL = 0
	}
	d := t.allocator.Outlook()
	resp.Outlook.Demand, resp.Outlook.Holders = d.Expect, int64(d.Edges)
	resp.TenantFairShare = max(1, t.Credits, t.Share)
	resp.Headroom = min(resp.TenantFairShare-t.Credits, resp.Left)
	resp.Remaining = resp.Headroom + unspent
}

// windowIsStale reports whether b is the ledger of a tenant under a fair share, and the allocator
// does not track its window. That happens if a clock step extended the window beyond its regular
// end and that end has passed, or if the window dates from before the policy became a fair share. Only a
// window with Fleet leases survives that change, and it has them as untracked credits or as a debt.
// Credits that were granted in a stale window stay valid, but no more are granted.
func (p *policyState) windowIsStale(b *budget, now clock.Millis) bool {
	if p.Kind != policy.FairShare {
		return false
	}
	return b.Untracked() > 0 || b.debt() > 0 || p.Cadence.At(b.Window().Start).End != p.Cadence.At(now).End
}

// The allocator counts leased credits like spent ones. A tenant's own leases can therefore make it
// seem to have had its fair share, and the leases of all tenants can make the budget seem exhausted.
// The functions below recall such leases before a request is denied.

// leasingTenants lists the tenants of one fair share that have had unspent leased credits in one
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
		if p := e.m.owner(b.policy); p != nil && p.Kind == policy.FairShare && b.isLeasing() {
			e.noteLeasing(p, []byte(key[4:]), b)
		}
	}
}

// leasingBudget returns a tenant's ledger if it has unspent credits that the allocator counts. It
// returns nil otherwise.
func (e *fairEngine) leasingBudget(p *policyState, tenant []byte) *budget {
	return e.leasingBudgetAt(p, tenant, e.m.now)
}

// leasingBudgetAt is like leasingBudget at now. It may run concurrently with itself.
func (e *fairEngine) leasingBudgetAt(p *policyState, tenant []byte, now clock.Millis) *budget {
	b := e.m.ledgers.budgetAt(p, tenant, now)
	if b == nil || !b.isLeasing() || p.windowIsStale(b, now) {
		return nil
	}
	return b
}

// leasingNames returns a superset of the tenants for which leasingBudgetAt returns a ledger.
func (e *fairEngine) leasingNames(p *policyState, now clock.Millis) map[string]struct{} {
	if all := e.leasing[p.statesID]; all.window >= p.windowNumber(p.Cadence.At(now).End) {
		return all.names
	}
	return nil
}

// mayVisitTenants is like Machine.mayVisitHolders, for the holders of all tenants of a fair share. Each tenant has a record of its
// own, so it never allows more of them than maxScan.
func (e *fairEngine) mayVisitTenants(p *policyState) bool {
	n := e.m.ledgers.holdersUnder(p)
	return n <= e.m.maxScan() && e.m.mayVisitHolders(p, n)
}

// leasingBudgets yields the name and the ledger of each tenant for which leasingBudgetAt returns one, in any order. It may
// run concurrently with itself.
func (e *fairEngine) leasingBudgets(p *policyState, now clock.Millis) iter.Seq2[string, *budget] {
	return func(yield func(string, *budget) bool) {
		for name := range e.leasingNames(p, now) { // any order: the callers compute sums or sort the names
			if b := e.leasingBudgetAt(p, []byte(name), now); b != nil && !yield(name, b) {
				return
			}
		}
	}
}

// hasLeases reports whether a tenant has leased credits that may be unspent.
func (e *fairEngine) hasLeases(p *policyState, tenant []byte) bool {
	return e.leasingBudget(p, tenant) != nil
}

// tenantsWithLeases returns the sorted names of the tenants for which leasingBudget returns a
// ledger.
func (e *fairEngine) tenantsWithLeases(p *policyState) []string {
	names := e.leasingNames(p, e.m.now)
	maps.DeleteFunc(names, func(name string, _ struct{}) bool { return e.leasingBudget(p, []byte(name)) == nil })
	return slices.Sorted(maps.Keys(names))
}

// scarceBelow returns the number of credits at which the common budget of a fair share counts as
// nearly exhausted. The tenants have no common typical cost from which to compute a floor, so the
// result also grows with the limit.
func (p *policyState) scarceBelow() escrow.Credits { return max(escrow.FloorRequests, p.Limit/64) }

// mayRecallOthers reports whether a request may recall the leases of other tenants. missing is the
// request's cost minus the unleased credits of the common budget, and remaining is the rest of its
// own tenant's fair share. A denied request is not charged, so a large request that exceeds that fair
// share must not be able to cancel the leases of all other tenants.
func (p *policyState) mayRecallOthers(cost, missing, remaining escrow.Credits) bool {
	fitsShare, isScarce := cost <= remaining, cost-missing <= p.scarceBelow()
	return missing > 0 && (fitsShare || isScarce)
}

// restOfShare returns how much of its share a tested part's tenant is not known to have used at now.
func (e *fairEngine) restOfShare(x *part, now clock.Millis) escrow.Credits {
	spent, _, _ := e.creditsOf(x.policy, x.key, now)
	if a := e.accountOf(x.policy, x.key); a != nil && !x.isTest() {
		return a.Share - spent
	}
	return escrow.Credits(x.Limit) - spent // A test has not updated the fair share in the account.
}

// tenantsToRecall returns the sorted names of the tenants whose leases a tested part must recall at now, or nil if the part
// fits already or a recall cannot make it fit. Those are the tenant itself, and all others if mayRecallOthers allows that.
// It may run concurrently with itself.
func (e *fairEngine) tenantsToRecall(x *part, now clock.Millis) (names []string) {
	p, need := x.policy, escrow.Credits(x.need)
	missing := e.missingCredits(p, need+escrow.Credits(x.aheadInBudget), now)
	fits, lacksAccount := x.Allowed && missing <= 0, x.record != needsNoRecord || x.room == overflows
	if fits || lacksAccount || need > p.Limit {
		return nil
	}
	var recallable escrow.Credits
	add := func(name string, leased escrow.Leased) {
		if leased.Recallable > 0 {
			names, recallable = append(names, name), recallable+leased.Recallable
		}
	}
	if p.mayRecallOthers(need, missing, e.restOfShare(x, now)) && e.mayVisitTenants(p) {
		for name, b := range e.leasingBudgets(p, now) {
			add(name, b.Leased(now, e.m.sessions.isCurrent))
		}
	} else if b := e.leasingBudgetAt(p, x.key, now); b != nil {
		add(string(x.key), e.m.leased(p, &b.Ledger, now))
	}
	if recallable < max(1, missing) {
		return nil
	}
	slices.Sort(names)
	return names
}

// mayRecall implements counter.
func (e *fairEngine) mayRecall(x *part, now clock.Millis) bool {
	return e.tenantsToRecall(x, now) != nil
}

// recall implements counter.
func (e *fairEngine) recall(x *part) *Wait {
	names := e.tenantsToRecall(x, e.m.now)
	if names == nil {
		return nil
	}
	var deadline clock.Millis
	for _, name := range names {
		deadline = max(deadline, e.m.ledgers.recallReturns(x.policy, []byte(name)))
	}
	x.denyWhileWaiting(e.m.now)
	return x.policy.newWait(x.key, escrow.Credits(x.need), min(deadline, clock.Millis(x.ResetAt)), true)
}

// recallEarly is called after an admission of the given cost. If the admission has made the common
// budget scarce, or taken it to the floor, recallEarly recalls the leases of all tenants before a
// request has to wait for them.
func (e *fairEngine) recallEarly(p *policyState, cost escrow.Credits) {
	if !p.hasUnspentLeases() {
		return
	}
	left := -e.missingCredits(p, 0, e.m.now)
	crossed := func(mark escrow.Credits) bool { return left <= mark && left+cost > mark }
	hasBecomeScarce := crossed(p.scarceBelow()) || crossed(escrow.FloorRequests)
	if !hasBecomeScarce || !e.mayVisitTenants(p) {
		return
	}
	for _, name := range e.tenantsWithLeases(p) {
		if e.leasingBudget(p, []byte(name)).NeedsEarlyRecall(0) {
			e.m.ledgers.recallReturns(p, []byte(name))
		}
	}
}

// missingCredits returns by how much cost exceeds the credits of the common budget that are neither
// spent nor leased at now. The result is negative if credits would be left.
func (e *fairEngine) missingCredits(p *policyState, cost escrow.Credits, now clock.Millis) escrow.Credits {
	return cost - p.Limit + e.allocatorForRead(p).Granted(p.windowNumber(p.Cadence.At(now).End))
}

// explainDenial sets the reason for a part that the allocator has denied at now. It may run concurrently with itself.
func (e *fairEngine) explainDenial(x *part, now clock.Millis) {
	p, need := x.policy, escrow.Credits(x.need)
	switch missing := e.missingCredits(p, need, now); {
	case need > p.Limit:
		x.MarkTooLarge()
	case missing <= 0:
		x.Reason = strategy.ReasonFairShare
	case !p.hasUnspentLeases():
		x.Reason = strategy.ReasonLimit
	case !p.mayRecallOthers(need, missing, e.restOfShare(x, now)):
		x.Reason, x.RetryAfter = strategy.ReasonFairShare, min(x.RetryAfter, int64(minLeasedRetry))
	case !e.mayVisitTenants(p):
		most := p.Counters.unspent()
		all := leasedCredits{Leased: escrow.Leased{Delayed: most}, total: most}
		all.explainShortfall(&x.Decision, missing, now)
	default:
		var all leasedCredits
		for _, b := range e.leasingBudgets(p, now) {
			all.add(&b.Ledger, b.Leased(e.m.now, e.m.sessions.isCurrent), e.m.now)
		}
		all.explainShortfall(&x.Decision, missing, now)
	}
}

// awaitsAnswers reports whether a holder has yet to answer a recall under the policy.
func (e *fairEngine) awaitsAnswers(p *policyState) bool {
	for _, b := range e.leasingBudgets(p, e.m.now) {
		if b.AwaitsAnswers(e.m.now) {
			return true
		}
	}
	return false
}
