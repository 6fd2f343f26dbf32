package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/fair"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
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

// fillResponse adds the tenant's share to a lease response, and replaces resp.Left and the demand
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
	resp.TenantShare = max(1, t.Credits, t.Share)
	resp.Headroom = min(resp.TenantShare-t.Credits, resp.Left)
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
