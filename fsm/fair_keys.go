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

// usageOf implements keyCounter. The limit is the tenant's fair share as of its latest request, because
// the present fair share depends on all other tenants.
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

// describe implements keyCounter. It replaces the tenant's fair share in s with the present one, which s.Decision has.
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

// limitChanged implements keyCounter. The other tenants get the fair shares of the new weights at once.
// The tenant's leases are recalled, because they were sized for its old fair share.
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

// recoverFrom carries the accounts of recent tenants across a recovery. old has the engines, and
// before is the cluster clock, in the state that is being recovered.
//
// The accounts of the current window keep their usage. If the clock goes back, the last window of
// the old state continues as the current one. Leased credits stay counted as assumed, because their
// holders can no longer report or return them.
//
// The other tenants of the old state's last two windows become active in the current window, without
// usage or debt. The allocator holds credits back only for tenants that were active recently, so the
// first tenant to arrive after the hold could otherwise take the whole budget (G5).
func (e *fairEngine) recoverFrom(old *engines, before clock.Millis) {
	for key, a := range cow.Sorted(old.fair.accounts) {
		p := e.m.owner(a.policy)
		if p == nil || p.statesID != a.policy {
			continue
		}
		last, current := p.windowNumber(p.Cadence.At(before).End), p.windowNumber(p.Cadence.At(e.m.now).End)
		kept := *a
		switch {
		case a.Window == max(last, current):
			kept.Window, kept.Demand = current, fair.Demand{}
			kept.recovered, kept.recoveredIn = a.unconfirmedCredits(p, old.ledgers.budgetOf(p, []byte(key[4:]))), current
		case a.Window >= last-1:
			// usageOf reports Share as the tenant's limit, and a named tenant has none before its first request.
			kept.Account = fair.Account{Window: current, Weight: a.Weight, Share: cmp.Or(a.Share, p.Limit)}
			kept.recovered = 0
		default:
			continue
		}
		cow.Put(e.accounts, []byte(key), &kept)
		e.m.editPolicy([]byte(p.Name)).Counters.states++
	}
	e.rebuildAllocators()
}

// unconfirmedCredits returns how many credits of the account under p are leased or assumed. b is the tenant's budget, or nil.
func (a *account) unconfirmedCredits(p *policyState, b *budget) escrow.Credits {
	n := a.assumedByRecovery()
	if b != nil && p.windowNumber(p.Cadence.At(b.Window().Start).End) == a.Window {
		n += b.Unspent() + b.assumedUnits()
	}
	return min(n, a.Credits)
}

// assumedByRecovery returns how many of the credits that the account has used in its window were only assumed by a recovery.
func (a *account) assumedByRecovery() escrow.Credits {
	if a.recoveredIn != a.Window {
		return 0
	}
	return a.recovered
}

// countRecovered adds what a recovery has assumed of the account to the sum of its window if sign is 1, and subtracts it if sign is -1.
func (e *fairEngine) countRecovered(a *account, sign escrow.Credits) {
	if n := a.assumedByRecovery(); n > 0 {
		e.recovered[policyWindow{a.policy, a.Window}] += sign * n
	}
}

// activateOnHold makes a tenant active in the current window when a recovery hold denies its request,
// as any other denial does. The tenant's fair share is then held back when the hold ends.
// activateOnHold does nothing if the tenant is blocked, or if there is no room for its account.
func (e *fairEngine) activateOnHold(p *policyState, k *resolvedKey) {
	if k.limit.blockedUntil != 0 {
		return
	}
	a, err := e.editAccount(p, k)
	if err != nil {
		return
	}
	allocator := e.allocatorOf(p)
	e.request = p.fairRequest(k.limit.weight(), 1, e.m.now)
	e.request.DryRun = true
	allocator.Take(&a.Account, &e.request)
	e.updateExpiry(p, k.at, a, allocator)
}
