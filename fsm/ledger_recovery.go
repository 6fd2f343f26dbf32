package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// recoverFrom extends the recovery holds for revoked windows, and carries over the usage of windows
// that have not ended. old is the engine, and before is the cluster clock, in the state that is
// being recovered.
func (e *ledgerEngine) recoverFrom(old *ledgerEngine, before clock.Millis) {
	e.holdRevoked(old.budgets, before)
	e.keepBudgets(old.budgets)
}

// holdRevoked extends the recovery hold of each policy that had revoked windows, for as long as
// holders may still spend credits of those windows. A revoked window may belong to an earlier
// cadence, so policyState.maxSpendTime does not cover its leases.
func (e *ledgerEngine) holdRevoked(budgets *cow.Table[budget], before clock.Millis) {
	// left is the longest remaining lifetime of a revoked window, in ms, by policy ID.
	left := make(map[uint32]clock.Millis)
	for _, b := range cow.Sorted(budgets) {
		if b.isRevoked() {
			left[b.policy] = max(left[b.policy], b.Window().End-before)
		}
	}
	cow.EditAll(e.m.policies, func(p *policyState) {
		if remaining := left[p.id]; remaining > 0 {
			e.m.startHold(p, remaining)
		}
	})
}

// keepBudgets carries over the usage that the state before the recovery had recorded for windows
// that have not ended, with their Fleet leases, debt and adjustments. Leased credits count as assumed,
// because their holders can no longer report or return them. An ended window becomes an ended period of its key.
func (e *ledgerEngine) keepBudgets(before *cow.Table[budget]) {
	for key, b := range cow.Sorted(before) {
		if b.Window().End <= e.m.now {
			e.keepEnded(e.m.owner(b.policy), key, b)
			continue
		}
		p := e.m.editPolicy([]byte(e.m.names[b.policy]))
		if w, ok := p.recoveryWindow(e.m.now); ok {
			b = p.withMarks(b)
			limit := e.m.keys.limitOf(p, []byte(key[4:]), policy.Requested{}, e.m.now)
			kept := cow.Put(e.budgets, []byte(key), &budget{
				Ledger: b.CopySpent(recoveredWindow(w, b.Window().End), b.adjustments().Capacity(limit.credits(p))), policy: p.id,
				maxLeaseTTL: uint32(p.maxLeaseTTL(e.m.settings)), corrected: b.corrected,
				version: e.m.currentVersion(), debtHasFleetLeases: b.debtHasFleetLeases,
			})
			p.Counters.add(&kept.Ledger)
			if a, leased := b.assumption(), b.Unspent(); b.assumed() != nil || leased > 0 {
				kept.storeAssumption(nil) // The sums do not have it yet.
				e.setAssumption(p, kept, assumption{units: a.units, released: a.released, inLedger: a.inLedger}.add(leased, leased))
			}
		}
	}
}

// successorOf returns the ledger in which a recovery has kept the key's ledger id, or zero. old is the engine in the state that
// was recovered.
func (e *ledgerEngine) successorOf(old *ledgerEngine, key string, id ledgerID) ledgerID {
	tableKey := newTableKey(id.count, key)
	before, kept := cow.Get(old.budgets, tableKey), cow.Get(e.budgets, tableKey)
	if kept == nil || before == nil || before.id() != id {
		return ledgerID{}
	}
	return kept.id()
}
