package fsm

import (
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// exportUsage stores the window and the usage of a key in l, for a delegation. It reports false if the window is revoked
// or has Fleet leases.
func (e *ledgerEngine) exportUsage(p *policyState, k *resolvedKey, l *homeLimit) bool {
	b := e.budgetOf(p, k.key)
	from := e.supplyOf(p, k, b, e.m.now)
	if from.draining || (from.live && b.mayHaveFleetLeases()) {
		return false
	}
	u := e.usageOf(p, k, e.m.now)
	l.window, l.secondEnd = from.Window, p.nextWindow(k.limit.period, from.End, from.End).End
	l.exact.units, l.assumed, l.toppedUp, l.forgiven = u.Used, min(u.Assumed, escrow.MaxCredits), u.ToppedUp, u.Forgiven
	if h := e.periodsOf(p, k.key, e.m.now); !h.isEmpty() {
		for i, x := range h.ended {
			if x != nil {
				h.ended[i] = &endedPeriod{PeriodUsage: e.usageInPeriod(x)} // Holders report only to the root.
			}
		}
		l.periods = &h
	}
	return true
}

// adoptWindow prepares the ledger of a delegated key for the usage that its home has counted in the current window w. If the key
// has no ledger yet and isUsed is true, it opens one that ends with w, because a new time zone takes effect only then.
func (e *ledgerEngine) adoptWindow(p *policyState, k *resolvedKey, w escrow.Window, isUsed bool) {
	at := e.locate(p, k.key)
	b := e.editBudgetAt(p, at, e.m.tableKey(p.id, k.key))
	hadLeases := b != nil && b.HasLeased() && !b.HasUnspent()
	if hadLeases && b.Window().Start < w.Start {
		// A clock step may have extended the previous window for the leases that the key once had. The home has not followed.
		b.Shorten(e.m.now)
		cow.NoteExpiry(e.budgets, at, e.m.now)
	}
	switch from := e.supplyOf(p, k, b, e.m.now); {
	case !from.live && !from.onHold && isUsed:
		from.End = min(w.End, e.m.now+escrow.MaxPeriod)
		e.m.newKeys++
		e.openWindow(p, at, e.m.tableKey(p.id, k.key), b, &from)
	}
}
