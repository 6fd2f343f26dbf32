package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// learnUsage counts what a holder of an earlier generation has used, if that was in a window
// that lasts longer than the recovery. It does so whether the cluster learns or not, see
// keepBudgets.
func (e *ledgerEngine) learnUsage(x *exchangeView, a *locatedRequest) {
	p, r := a.state, &e.m.recovery
	w, open := e.m.learningWindow(p)
	if !open || !p.hasLedgers || a.used == 0 || p.Cadence.At(a.window).End <= r.At ||
		x.generation > r.Generation || x.session == 0 || x.session >= r.FirstHolder {
		return
	}
	key := e.m.tableKey(p.id, a.key)
	b := e.budgets.EditAt(a.at, key)
	switch {
	case b == nil:
		if e.m.checkKeyCapacity(p) != nil {
			return
		}
		b = e.openWindow(p, a.at, key, nil, &supply{Window: w, capacity: p.Limit})
	case e.m.now >= b.Window().End:
		return
	}
	c := &p.Counters
	c.remove(&b.Ledger)
	before := b.Used()
	if have, known := b.AllotmentOf(x.session); known || b.Holders() < e.m.settings.MaxHolders {
		if all := b.Outstanding() + a.used - have.Used; e.m.now < p.notBefore && all > p.Limit {
			// The lost cluster granted all of it, so it had a higher limit than this state knows.
			// That is no overshoot, and it must count in full if the limit is raised again.
			b.SetCapacity(min(all, escrow.MaxCredits))
		}
		b.RecordUsed(x.session, a.used)
		b.SetCapacity(p.Limit)
	} else if left := b.Left(); left > 0 {
		b.Take(left) // nobody could tell how much of it this holder has used
	}
	c.add(&b.Ledger)
	c.usedTotal = saturatingAdd(c.usedTotal, b.Used()-before)
	c.overshoot = max(c.overshoot, b.Used()-b.Peak())
}

// recoverFrom carries over what must outlast a recovery. old is the engine as it was before the
// recovery, when the cluster clock showed before.
func (e *ledgerEngine) recoverFrom(old *ledgerEngine, before clock.Millis) {
	e.holdRevoked(old.budgets, before)
	e.keepBudgets(old.budgets)
}

// holdRevoked keeps policies sealed while credits may be in use of windows that had been called
// in. Such a window was of another cadence, so maxSpendTime does not know how long its leases are.
func (e *ledgerEngine) holdRevoked(budgets *cow.Table[budget], before clock.Millis) {
	left := make(map[uint32]clock.Millis) // of the longest one, by policy
	for _, b := range budgets.Sorted() {
		if b.maxLeaseTTL == 0 {
			left[b.policy] = max(left[b.policy], b.Window().End-before)
		}
	}
	e.m.policies.EditAll(func(p *policyState) {
		if longest := left[p.id]; longest > 0 {
			e.m.startHold(p, longest)
		}
	})
}

// keepBudgets keeps what a state before the recovery knew to be used in windows that have
// not ended. A cluster that does not learn has no use for it, unless it is recovered once
// more and then learns.
func (e *ledgerEngine) keepBudgets(before *cow.Table[budget]) {
	for key, b := range before.Sorted() {
		p := e.m.policies.Edit([]byte(e.m.names[b.policy]))
		if w, open := e.m.learningWindow(p); open && p.hasLedgers && b.Window().End > e.m.now { // meters have counted theirs
			kept := e.budgets.Put([]byte(key), &budget{
				Ledger: b.CopySpent(w, p.Limit), policy: p.id, maxLeaseTTL: uint32(p.maxLeaseTTL(e.m.settings)),
			})
			kept.debt = b.debt
			p.Counters.add(&kept.Ledger)
		}
	}
}
