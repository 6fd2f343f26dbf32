package fsm

import (
	"cmp"
	"fmt"
	"iter"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/fair"
	"github.com/tkcoord/tkcoord/strategy"
)

// The policy.Size of a tenant sets only its weight. The budget belongs to all tenants, so a tenant
// has neither a limit of its own nor top-ups. A reset or a refund returns the tenant's credits to
// that budget, which then admits at most its limit plus what was forgiven.

// weightOf returns the weight of a tenant for a request at now, which is 0 while the tenant is
// blocked. It may run concurrently with itself.
func (e *fairEngine) weightOf(p *policyState, k *locatedKey, now clock.Millis) fair.Weight {
	l := e.m.keys.limitOf(p, k.key, k.requested, now)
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
	a := e.accounts.Get(newTableKey(p.statesID, tenant))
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
func (e *fairEngine) usageOf(p *policyState, k *locatedKey, now clock.Millis) KeyUsage {
	l := e.m.keys.limitOf(p, k.key, k.requested, now)
	u := KeyUsage{Limit: p.Limit, Weight: l.weight(), ResetAt: p.Cadence.At(now).End}
	if a := e.accounts.Get(newTableKey(p.statesID, k.key)); a != nil && a.Window == p.windowNumber(u.ResetAt) {
		u.Limit = a.Share
	}
	u.Used, u.Forgiven, u.Leased = e.creditsOf(p, k.key, now)
	u.Remaining = max(u.Leased, u.Limit-u.Used)
	return u
}

// keysInUse implements keyCounter.
func (e *fairEngine) keysInUse(p *policyState) iter.Seq[string] {
	return keysWithID(e.accounts, p.statesID)
}

// explain implements keyCounter. It also replaces the tenant's share in s with the present one.
func (e *fairEngine) explain(p *policyState, k *locatedKey, now clock.Millis, s *KeyStatus) {
	s.Holders = e.m.ledgers.holdersOf(p, k.key, now)
	if p.isOnHold(nil, now) {
		s.Remaining, s.Decision = 0, strategy.Decision{
			Reason: strategy.ReasonRecovering, Limit: int64(p.Limit), ResetAt: int64(p.notBefore), RetryAfter: int64(p.notBefore - now),
		}
		return
	}
	var tenant fair.Account
	a := e.accounts.Get(newTableKey(p.statesID, k.key))
	if a != nil {
		tenant = a.Account
	}
	q := p.fairRequest(s.Weight, 1, now)
	r := cmp.Or(e.allocators[p.statesID], new(fair.Allocator)).Preview(tenant, q)
	d := strategy.Decision{
		Allowed: r.Allowed, Limit: int64(r.Allowance), Remaining: int64(r.Left + s.Leased), ResetAt: int64(s.ResetAt),
		RetryAfter: int64(r.RetryAfter),
	}
	switch {
	case r.Allowed:
	case s.Leased > 0: // The request would recall the tenant's own leases.
		d.Allowed, d.RetryAfter = true, 0
	case !r.Exhausted:
		d.Reason = strategy.ReasonFairShare
	case e.othersHaveLeases(p, now):
		d.Reason, d.RetryAfter = strategy.ReasonLeasedElsewhere, min(d.RetryAfter, int64(minLeasedRetry))
	default:
		d.Reason = strategy.ReasonLimit
	}
	if a == nil && !e.m.hasRoom(p, k.key) {
		p.markOverflow(&d, now)
	}
	s.Decision, s.Limit = d, r.Allowance
	if s.BlockedUntil == 0 {
		s.Remaining = escrow.Credits(d.Remaining)
	}
}

// othersHaveLeases reports whether the holders of any tenant have unspent credits at now. It may
// run concurrently with itself.
func (e *fairEngine) othersHaveLeases(p *policyState, now clock.Millis) bool {
	for name := range e.leasing[p.statesID].names { // any order: the result is the same
		if e.m.ledgers.unspentCredits(p, []byte(name), now) > 0 {
			return true
		}
	}
	return false
}

// adjust implements keyCounter.
func (e *fairEngine) adjust(p *policyState, k *locatedKey, c *AdjustKey) (escrow.Credits, *Wait, error) {
	switch {
	case c.Kind == TopUp:
		return 0, nil, fmt.Errorf("policy: the tenants of %q share one budget, so a top-up is %w: "+
			"give the tenant a higher weight, refund its credits, or raise the policy's limit", p.Name, ErrUnsupported)
	case p.isOnHold(nil, e.m.now):
		return 0, nil, p.holdError()
	}
	amount, _, _ := e.creditsOf(p, k.key, e.m.now)
	amount = max(0, amount-e.m.reservations.reservedUnits(p, k.key, e.m.now)) // Their settlement gives them back.
	if c.needsReports(amount) && e.hasLeases(p, k.key) {
		if wait := e.m.ledgers.recallForAdjustment(p, k.key); wait != nil {
			return 0, wait, nil
		}
	}
	at := e.m.locateKey(p, k.key)
	a := e.accounts.EditAt(at, e.m.tableKey(p.statesID, k.key))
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
	e.updateExpiry(p, at, a, x)
	return amount, nil, nil
}

// limitChanged implements keyCounter. The other tenants get the shares of the new weights at once.
// The tenant's leases are recalled, because they were sized for its old share.
func (e *fairEngine) limitChanged(p *policyState, tenant []byte, _ *keyLimit) {
	if a := e.accounts.Edit(e.m.tableKey(p.statesID, tenant)); a != nil {
		e.allocatorOf(p).Reweigh(&a.Account, e.weightOf(p, &locatedKey{key: tenant}, e.m.now))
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
	if a := e.accounts.Get(newTableKey(p.statesID, tenant)); a != nil && a.Window == p.windowNumber(end) {
		return end
	}
	return 0
}

// giveBack implements windowCounter.
func (e *fairEngine) giveBack(p *policyState, k *locatedKey, n escrow.Credits) {
	at, x := e.m.locateKey(p, k.key), e.allocatorOf(p)
	a := e.accounts.EditAt(at, e.m.tableKey(p.statesID, k.key))
	x.GiveBack(&a.Account, min(n, a.Credits))
	e.updateExpiry(p, at, a, x)
}

// collectKeys appends the tenants that have an account to the lists of their policies.
func (e *fairEngine) collectKeys(into keyLists) { collectKeys(e.accounts, into) }
