package fsm

import (
	"cmp"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/fair"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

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
// as any other denial does. The tenant's share is then held back when the hold ends. activateOnHold
// does nothing if the tenant is blocked, or if there is no room for its account.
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
