package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// learnUsage records the usage that a holder from before the latest recovery reports, if the usage
// belongs to a window that continues after the recovery, the policy has hasLedgers set, and its
// learning window is open (see Machine.learningWindow). It does so even if Recover.Learn was not
// set, because a second recovery with Learn would need the usage.
func (e *ledgerEngine) learnUsage(x *exchangeView, a *locatedRequest) {
	p, r := a.state, &e.m.recovery
	w, open := e.m.learningWindow(p)
	if !open || !p.hasLedgers || a.used == 0 || p.latestWindowEnd(a.window) <= r.At ||
		x.generation > r.Generation || x.session == 0 || x.session >= r.FirstHolder {
		return
	}
	key := e.m.tableKey(p.id, a.key)
	b := e.budgets.EditAt(a.at, key)
	capacity := e.learnedCapacity(p, a.key, b)
	switch {
	case b == nil:
		end := p.windowAt(e.m.keys.limitOf(p, a.key, policy.Requested{}, e.m.now).billingDay, a.window).End
		w = p.recoveredWindow(w, end)
		if w.End <= e.m.now {
			return
		}
		from := supply{Window: w, capacity: capacity}
		from.subtractEstimate(e.m.estimateOf(p, &locatedKey{key: a.key}, e.m.now))
		if e.m.checkKeyCapacity(p, a.key) != nil {
			// The sketch cannot recognize a repeated report, and counts it again. That is safe.
			e.addToSketch(p, a.key, &from, a.used)
			return
		}
		from.capacity = capacity // The reported usage counts in full, whatever the estimate is.
		b = e.openWindow(p, a.at, key, nil, &from)
	case e.m.now >= b.Window().End:
		return
	}
	c := &p.Counters
	c.remove(&b.Ledger)
	before, holders := b.Used(), b.Holders()
	if have, known := b.AllotmentOf(x.session); known || e.checkHolderLimit(p, &b.Ledger) == nil {
		if all := b.Outstanding() + a.used - have.Used; e.m.now < p.notBefore && all > capacity {
			// The lost cluster granted all of these credits, so its limit was higher than the limit
			// in the recovered state. Raise the capacity temporarily: the usage is not an
			// overshoot, and it must count in full if the limit is raised again.
			b.SetCapacity(min(all, escrow.MaxCredits))
		}
		b.RecordUsed(x.session, a.used)
		b.SetCapacity(capacity)
	} else if left := b.Left(); left > 0 {
		// The ledger cannot track another holder, so assume that this holder used all remaining
		// credits.
		b.Take(left)
	}
	c.add(&b.Ledger)
	e.m.bounds.addLeases(p.Name, b.Holders()-holders)
	c.usedTotal = saturatingAdd(c.usedTotal, b.Used()-before)
	c.overshoot = max(c.overshoot, b.Used()-b.Peak())
}

// learnedCapacity returns the capacity of a key's ledger in the learning window: the key's limit plus the
// adjustments of b, which is the key's budget or nil.
func (e *ledgerEngine) learnedCapacity(p *policyState, key []byte, b *budget) escrow.Credits {
	l := e.m.keys.limitOf(p, key, policy.Requested{}, e.m.now)
	if b == nil {
		return l.credits(p)
	}
	return b.adjustments().Capacity(l.credits(p))
}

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
	for _, b := range budgets.Sorted() {
		if b.maxLeaseTTL == 0 {
			left[b.policy] = max(left[b.policy], b.Window().End-before)
		}
	}
	e.m.policies.EditAll(func(p *policyState) {
		if remaining := left[p.id]; remaining > 0 {
			e.m.startHold(p, remaining)
		}
	})
}

// keepBudgets carries over the usage that the state before the recovery had recorded for windows
// that have not ended, with their Fleet leases, debt and adjustments. It does so only for policies
// that have hasLedgers set and an open learning window (see Machine.learningWindow). A recovery
// without Recover.Learn does not need that usage, but a second recovery with Learn would.
func (e *ledgerEngine) keepBudgets(before *cow.Table[budget]) {
	for key, b := range before.Sorted() {
		p := e.m.policies.Edit([]byte(e.m.names[b.policy]))
		// hasLedgers excludes token budgets, whose meters already count this usage.
		if w, open := e.m.learningWindow(p); open && p.hasLedgers && b.Window().End > e.m.now {
			w = p.recoveredWindow(w, b.Window().End)
			kept := e.budgets.Put([]byte(key), &budget{
				Ledger: b.CopySpent(w, e.learnedCapacity(p, []byte(key[4:]), b)), policy: p.id,
				maxLeaseTTL: uint32(p.maxLeaseTTL(e.m.settings)), corrected: b.corrected,
			})
			p.Counters.add(&kept.Ledger)
			e.m.bounds.addLeases(p.Name, kept.Holders())
		}
	}
}
