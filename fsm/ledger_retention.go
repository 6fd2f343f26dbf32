package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// This file has the operations on ledgers that the retention engine needs; see retention_ledger.go.

// counted returns the credits that count against the key's limit in the budget's window, spent or not.
func (b *budget) counted() escrow.Credits {
	return min(b.adjustments().Counted(b.Outstanding()+b.debt()), escrow.MaxCredits)
}

// isOpen reports whether the budget's window has neither ended at now nor been revoked.
func (b *budget) isOpen(now clock.Millis) bool { return now < b.Window().End && b.maxLeaseTTL > 0 }

// budgetOf returns the budget of a key for reading, or nil. Its window may have ended.
func (e *ledgerEngine) budgetOf(p *policyState, key []byte) *budget {
	return e.budgets.Get(newTableKey(p.id, key))
}

func (e *ledgerEngine) collectKeys(into keyLists) { collectKeys(e.budgets, into) }

// carryRetained makes a supply that opens a new window start with the key's retained count, if it has one. b is
// the key's budget, or nil. The sketch's estimate must already be subtracted. carryRetained may run
// concurrently with itself.
func (e *ledgerEngine) carryRetained(s *supply, p *policyState, key []byte, b *budget, now clock.Millis) {
	if s.live || s.onHold || !p.hasLedgers {
		return
	}
	used, toppedUp := e.m.retention.carriedCount(p, key, b, now)
	if used+toppedUp == 0 {
		return
	}
	// A key that has overflowed has put its retained count into the sketch, so the two are not added.
	s.prior, s.toppedUp = max(s.prior, used), toppedUp
	adjusted := escrow.Adjustments{ToppedUp: toppedUp}.Capacity(s.limit)
	s.withheld = min(adjusted, p.withheldIn(s.Window))
	s.capacity = max(0, adjusted-s.withheld-s.prior)
}

// openCarried opens the next window of a key that has no current one, with the count that carryRetained finds.
func (e *ledgerEngine) openCarried(p *policyState, key []byte) {
	at, tableKey := e.m.locateKey(p, key), newTableKey(p.id, key)
	b := e.budgets.EditAt(at, tableKey)
	e.openWindow(p, at, tableKey, b, new(e.supplyOf(p, &locatedKey{key: key}, b, e.m.now)))
}

// restoreCount makes c count in the ledger of a key now, and returns the key's budget. A window that is still open
// under another method gets the difference as a debt. restoreCount returns nil if it leaves the count to a later
// call of carryRetained.
func (e *ledgerEngine) restoreCount(p *policyState, k *locatedKey, c *keyCount) *budget {
	at, tableKey := e.m.locateKey(p, k.key), newTableKey(p.id, k.key)
	b := e.budgets.EditAt(at, tableKey)
	switch from := e.supplyOf(p, k, b, e.m.now); {
	case from.live:
		adjustments := b.adjustments()
		adjustments.ToppedUp = c.toppedUp
		b.setCorrections(corrections{min(b.debt()+max(0, c.used-b.counted()), escrow.MaxCredits), adjustments})
		e.updateCapacity(p, k, b)
		return b
	case from.onHold, c.used+c.toppedUp == 0, b == nil && !e.m.hasRoom(p, k.key):
		return nil
	default:
		return e.openWindow(p, at, tableKey, b, &from)
	}
}
