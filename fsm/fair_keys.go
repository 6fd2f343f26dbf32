package fsm

import (
	"cmp"
	"fmt"
	"iter"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/fair"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// The policy.Size of a tenant sets only its weight. The budget belongs to all tenants, so a tenant
// has neither a limit of its own nor top-ups. A reset or a refund returns the tenant's credits to
// that budget, which then admits at most its limit plus what was forgiven.

// activeWeight returns the weight of a tenant with the limit l, which is 0 while the tenant is blocked.
func (l *keyLimit) activeWeight() fair.Weight {
	if l.blockedUntil != 0 {
		return 0
	}
	return l.weight()
}

// weight returns the weight of a tenant with the limit l, as if the tenant were not blocked.
func (l *keyLimit) weight() fair.Weight { return cmp.Or(l.Weight, fair.One) }

// creditsOf returns what a tenant has spent in the window that contains now, what was forgiven of
// that, and what its holders have leased and not reported as used. spent excludes forgiven.
// creditsOf reads only tables, and may run concurrently with itself.
func (e *fairEngine) creditsOf(p *policyState, tenant []byte, now clock.Millis) (spent, forgiven, leased escrow.Credits) {
	a := e.accountOf(p, tenant)
	if a == nil || a.Window != p.windowNumber(p.Cadence.At(now).End) {
		return 0, 0, 0
	}
	if b := e.m.ledgers.budgetOf(p, tenant); b != nil && !p.windowIsStale(b, now) {
		leased = min(a.Credits, e.m.ledgers.unspentCredits(p, tenant, now))
	}
	return a.Credits - leased, a.Forgiven, leased
}

// usageOf implements keyCounter. The limit is the tenant's share as of its latest request, because
// the present share depends on all other tenants.
func (e *fairEngine) usageOf(p *policyState, k *resolvedKey, now clock.Millis) KeyUsage {
	u := KeyUsage{Limit: p.Limit, Weight: k.limit.weight(), ResetAt: p.Cadence.At(now).End}
	if a := e.accountOf(p, k.key); a != nil && a.Window == p.windowNumber(u.ResetAt) {
		u.Limit, u.Assumed = a.Share, a.assumedByRecovery()
	}
	u.Used, u.Forgiven, u.Leased = e.creditsOf(p, k.key, now)
	if b := e.m.ledgers.budgetOf(p, k.key); b != nil && now < b.Window().End && !p.windowIsStale(b, now) {
		u.Assumed += b.assumedUnits()
	}
	u.Assumed = min(u.Assumed, u.Used)
	u.Remaining = max(u.Leased, u.Limit-u.Used)
	return u
}

// keysInUse implements keyCounter.
func (e *fairEngine) keysInUse(p *policyState) iter.Seq[string] {
	return keysWithID(e.accounts, p.statesID)
}

// describe implements keyCounter. It replaces the tenant's share in s with the present one, which s.Decision has.
func (*fairEngine) describe(p *policyState, _ *resolvedKey, now clock.Millis, s *KeyStatus) {
	s.Remaining = escrow.Credits(s.Decision.Remaining)
	if !p.isOnHold(nil, now) {
		s.Limit = escrow.Credits(s.Decision.Limit)
	}
}

// holdersOf implements keyCounter.
func (e *fairEngine) holdersOf(p *policyState, tenant []byte, now clock.Millis) []KeyHolder {
	return e.m.ledgers.holdersOf(p, tenant, now)
}

// adjust implements keyCounter.
func (e *fairEngine) adjust(p *policyState, k *resolvedKey, c *AdjustKey, reserved escrow.Credits) (escrow.Credits, *Wait, error) {
	if c.Kind == TopUp {
		return 0, nil, fmt.Errorf("policy: the tenants of %q share one budget, so a top-up is %w: "+
			"give the tenant a higher weight, refund its credits, or raise the policy's limit", p.Name, ErrUnsupported)
	}
	amount, _, _ := e.creditsOf(p, k.key, e.m.now)
	amount = max(0, amount-reserved) // Their settlement gives them back.
	if c.needsReports(amount) && e.hasLeases(p, k.key) {
		if wait := e.m.ledgers.recallForAdjustment(p, k.key); wait != nil {
			return 0, wait, nil
		}
	}
	at := e.locate(p, k.key)
	a := cow.EditAt(e.accounts, at, e.m.tableKey(p.statesID, k.key))
	if a == nil {
		return 0, nil, nil
	}
	x := e.allocatorOf(p)
	if c.Kind == Refund {
		amount = min(amount, escrow.Credits(c.Amount))
	} else {
		x.ForgiveDebt(&a.Account)
	}
	x.Forgive(&a.Account, amount)
	left, _, _ := e.creditsOf(p, k.key, e.m.now)
	left = max(0, left-reserved)
	e.countRecovered(a, -1)
	a.recovered = min(a.assumedByRecovery(), left)
	e.countRecovered(a, 1)
	e.m.ledgers.limitAssumedOf(p, k.key, left-a.recovered)
	e.updateExpiry(p, at, a, x)
	return amount, nil, nil
}

// limitChanged implements keyCounter. The other tenants get the shares of the new weights at once.
// The tenant's leases are recalled, because they were sized for its old share.
func (e *fairEngine) limitChanged(p *policyState, tenant []byte, _ *keyLimit) {
	if a := cow.Edit(e.accounts, e.m.tableKey(p.statesID, tenant)); a != nil {
		e.allocatorOf(p).Reweigh(&a.Account, e.m.plainKey(p, tenant).limit.activeWeight())
	}
	e.m.ledgers.recallLeases(p, tenant)
}

// currentWindow returns the result of windowOf for every tenant that has an account in the window that
// contains now.
func (*fairEngine) currentWindow(p *policyState, now clock.Millis) clock.Millis {
	return p.Cadence.At(now).End
}

// windowOf implements windowCounter.
func (e *fairEngine) windowOf(p *policyState, tenant []byte, now clock.Millis) clock.Millis {
	end := e.currentWindow(p, now)
	if a := e.accountOf(p, tenant); a != nil && a.Window == p.windowNumber(end) {
		return end
	}
	return 0
}

// giveBack implements windowCounter.
func (e *fairEngine) giveBack(p *policyState, k *resolvedKey, n escrow.Credits) {
	at, x := e.locate(p, k.key), e.allocatorOf(p)
	a := cow.EditAt(e.accounts, at, e.m.tableKey(p.statesID, k.key))
	x.GiveBack(&a.Account, min(n, a.Credits))
	e.updateExpiry(p, at, a, x)
}

// collectKeys appends the tenants that have an account to the lists of their policies.
func (e *fairEngine) collectKeys(into keyLists) { collectKeys(e.accounts, into) }

// indexView builds the allocators and the lists of leasing tenants of the fair shares among policies, in a machine that has only
// the tables of a View. An allocator writes to its accounts, so the engine first replaces the table by a private copy of those.
func (e *fairEngine) indexView(policies []*policyState) {
	allocators, hasLeases := make(map[uint32]*fair.Allocator), false
	for _, p := range policies {
		if p.Kind == policy.FairShare {
			allocators[p.statesID], hasLeases = e.allocatorOf(p), hasLeases || p.hasUnspentLeases()
		}
	}
	if len(allocators) == 0 {
		return
	}
	frozen := e.accounts
	accountTable.open(&e.m.state)
	for key, a := range cow.All(frozen) { // any order: an allocator keeps its tenants sorted
		if allocator := allocators[a.policy]; allocator != nil {
			allocator.Load(&cow.Put(e.accounts, []byte(key), new(*a)).Account)
		}
	}
	if hasLeases {
		e.rebuildLeasing()
	}
}
