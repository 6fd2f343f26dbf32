package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A ledger whose calendar window has ended becomes its key's previous period when the key opens another window, when a report
// about the ended window arrives, or when the sweep removes the ledger. Until then, readers derive the period from the ledger.
// A revoked ledger becomes no period: a change of the policy has forgotten its usage, which may not even be that of a calendar window.

// latestPeriod returns the latest period that a key has used before now, which may have expired, or zero. b is the key's budget,
// or nil. latestPeriod may run concurrently with itself.
func (e *ledgerEngine) latestPeriod(p *policyState, key []byte, b *budget, now clock.Millis) storedPeriod {
	stored := e.m.periods.find(p, key)
	hasEnded := b != nil && now >= b.Window().End
	if !hasEnded || !p.keepsPeriods() || b.isRevoked() {
		return stored
	}
	u := PeriodUsage{Window: b.Window(), Used: b.adjustments().Counted(b.spent()), Unreported: b.Unspent(), Adjustments: b.adjustments()}
	if isStored := u.End <= stored.End && stored.End <= now; isStored || u.isEmpty() {
		return stored
	}
	x := storedPeriod{pastPeriod: p.newPastPeriod(u, &stored.pastPeriod), ledgerStart: max(0, u.Start)}
	b.Each(func(h escrow.HolderID, a escrow.Allotment) {
		if a.Unspent() > 0 {
			x.awaited = append(x.awaited, awaitedHolder{h, a})
		}
	})
	return x
}

// previousPeriod returns the period before a key's window at now, or zero. It may run concurrently with itself.
func (e *ledgerEngine) previousPeriod(p *policyState, key []byte, now clock.Millis) pastPeriod {
	x := e.latestPeriod(p, key, e.budgetOf(p, key), now)
	return x.at(now)
}

// previousWindowOf is like windowOf for the key's previous period.
func (e *ledgerEngine) previousWindowOf(p *policyState, key []byte) clock.Millis {
	if x := e.latestPeriod(p, key, e.budgetOf(p, key), e.m.now); e.m.now < x.keptUntil {
		return x.ledgerStart + 1
	}
	return 0
}

// correctPrevious adds n, which may be negative, to the usage in a key's previous period.
func (e *ledgerEngine) correctPrevious(p *policyState, key []byte, n escrow.Credits) {
	e.m.journal.watch(p, key)
	x := e.latestPeriod(p, key, e.budgetOf(p, key), e.m.now)
	x.Used = min(max(0, x.Used+n), escrow.MaxCredits)
	e.m.periods.store(p, key, x)
}

// keepEnded stores the usage of a budget whose window has ended, before the budget is removed. p is nil for an orphan.
func (e *ledgerEngine) keepEnded(p *policyState, tableKey string, b *budget) {
	if p != nil && p.keepsPeriods() {
		key := []byte(tableKey[4:])
		e.m.periods.store(p, key, e.latestPeriod(p, key, p.withRevocation(b), e.m.now))
	}
}

// keepPreviousUntil keeps a key's previous period until end, the end of the window that the key is about to open. b is the key's
// ended budget, or nil.
func (e *ledgerEngine) keepPreviousUntil(p *policyState, key []byte, b *budget, end clock.Millis) {
	if x := e.latestPeriod(p, key, b, e.m.now); e.m.now < x.keptUntil {
		x.keptUntil = min(end, clock.MaxInstant)
		e.m.periods.store(p, key, x)
	}
}

// recordLateReport adds the totals of a lease request for an ended window to the key's previous period. b is the key's budget, or nil.
func (e *ledgerEngine) recordLateReport(a *locatedRequest, b *budget) {
	x := e.latestPeriod(a.state, a.key, b, e.m.now)
	isChanged := x.addReport(a)
	if isChanged {
		e.m.periods.store(a.state, a.key, x)
	}
}

// raisePrevious brings a key's previous period up to date with reported, the period that the key's home has counted.
func (e *ledgerEngine) raisePrevious(p *policyState, key []byte, reported pastPeriod) {
	e.m.journal.watch(p, key)
	x := e.latestPeriod(p, key, e.budgetOf(p, key), e.m.now)
	switch {
	case reported.isEmpty() || reported.End < x.End:
		return
	case reported.End == x.End:
		x.Used = max(x.Used, reported.Used)
	default:
		x = storedPeriod{pastPeriod: reported}
	}
	e.m.periods.store(p, key, x)
}
