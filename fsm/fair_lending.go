package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/fair"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/mutant"
	"github.com/tkcoord/tkcoord/policy"
)

// A tenantLease is a tenant of a Fair policy of which an edge asks for credits. Its ledger gives
// out what the tenant has of the pot, and what it may have more. So it has what it lent, and
// the tenant's account that and what checks took.
type tenantLease struct {
	*account
	at        cow.Location
	allocator *fair.Allocator
	request   fair.Request
	available escrow.Credits // how much more the tenant may have; negative if the limit was lowered
}

// newTenantLease has a tenant ask for credits to lend.
func (e *fairEngine) newTenantLease(p *policyState, tenant []byte, need escrow.Credits) (*tenantLease, error) {
	k := locatedKey{key: tenant, at: e.accounts.Locate(e.m.tableKey(p.statesID, tenant))}
	a, err := e.editAccount(p, &k)
	if err != nil {
		return nil, err
	}
	t := &tenantLease{account: a, at: k.at, allocator: e.allocatorOf(p).(*fair.Allocator), request: p.fairRequest(tenant, max(1, need), e.m.now)}
	t.available = t.allocator.Available(&a.Account, &t.request)
	return t, nil
}

// findSupply has the whole limit as its capacity. lend lowers that, since only an acceptable ask
// may make a tenant active.
func (e *fairEngine) findSupply(a *locatedRequest) (*budget, error) {
	b, err := e.m.ledgers.findSupply(a)
	a.supply.draining = a.supply.draining || a.supply.live && a.state.windowIsStale(b, e.m.now)
	return b, err
}

// grant implements source.
func (e *fairEngine) grant(a *locatedRequest, b *budget, resp *LeaseResponse) {
	if a.want == 0 && !a.supply.live { // an ask for nothing makes no tenant active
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
	a.supply.capacity = before + max(0, t.available)
	granted, retry := e.m.ledgers.raiseGrant(a, b), clock.Millis(0)
	moved := b.Outstanding() - before
	if mutant.Active(mutant.ReturnTwice) {
		moved = max(moved-max(0, a.returned-a.have.Returned), -t.Credits)
	}
	t.allocator.Adjust(&t.Account, moved)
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
	t.fillResponse(resp)
}

// countOverspent implements source.
func (e *fairEngine) countOverspent(a *locatedRequest, b *budget) { e.m.ledgers.countOverspent(a, b) }

// fillResponse tells an edge about the whole budget: it is the one that is scarce or not. What is left
// of it is nothing to a tenant that may not have more now.
func (t *tenantLease) fillResponse(resp *LeaseResponse) {
	if resp.Left > 0 {
		resp.Left = max(0, t.request.Limit-t.allocator.Granted(t.request.Window))
	}
	if t.available < 0 { // the limit was lowered
		resp.TTL = 0
	}
	d := t.allocator.Outlook()
	resp.Outlook.Demand, resp.Outlook.Holders = d.Expect, int64(d.Edges)
	resp.TenantShare = max(1, t.Credits, t.Share)
	resp.Headroom = min(resp.TenantShare-t.Credits, resp.Left)
}

// windowIsStale reports whether the pot has left the window of a tenant's ledger behind: the clock has
// stepped, or the policy was of another kind and gave credits away in it. What was lent or given
// of it may still be used, and no more is lent.
func (p *policyState) windowIsStale(b *budget, now clock.Millis) bool {
	return p.Kind == policy.Fair && (b.Untracked() > 0 || p.Cadence.At(b.Window().Start).End != p.Cadence.At(now).End)
}
