package fsm

import (
	"encoding/binary"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A ledger can outlive its counting method: a revoked window stays open until holders can no longer spend its
// credits, and meanwhile it takes returns and strict checks. The retention engine therefore tracks the ledger of
// each retained key, and adds its final usage to the key's counts when the ledger is replaced or removed. A new
// ledger under a restored method starts with the count as its debt.

// A trackedLedger identifies one window of a key's ledger. The zero value identifies none.
type trackedLedger struct {
	id clock.Millis // see ledgerID
	// counted is the part of the ledger's usage that the key's counts already include.
	counted escrow.Credits
	// leasedFrom is 0 if the ledger has counted the key's usage. Otherwise the ledger has only leased the credits of
	// a meter or an account, and leasedFrom is the serial of that method.
	leasedFrom uint32
}

// ledgerID identifies a window among those of one key, which never start at the same instant. It is positive.
func ledgerID(b *budget) clock.Millis { return max(0, b.Window().Start) + 1 }

func trackLedger(b *budget) trackedLedger {
	return trackedLedger{id: ledgerID(b), counted: b.counted()}
}

// tracks reports whether t identifies b, which may be nil, as a ledger that counts usage.
func (t trackedLedger) tracks(b *budget) bool {
	return b != nil && t.id == ledgerID(b) && t.leasedFrom == 0
}

// syncLedger adds the new usage of b, the key's budget or nil, to the key's counts, if b is the tracked ledger.
func (k *retainedKey) syncLedger(x *retainedPolicy, b *budget, now clock.Millis) {
	if k.ledger.tracks(b) {
		k.addUsage(x, b.counted()-k.ledger.counted, now)
		k.ledger.counted = b.counted()
	}
}

// carriedCount returns the count with which a key's next ledger starts. b is the key's budget, whose window has
// ended, or nil. carriedCount may run concurrently with itself.
func (e *retentionEngine) carriedCount(p *policyState, key []byte, b *budget, now clock.Millis) (used, toppedUp escrow.Credits) {
	x := e.retained(p, now)
	if x == nil {
		return 0, 0
	}
	i := x.find(p.method(), now)
	if i < 0 {
		return 0, 0
	}
	k := e.keyOf(p, key, now)
	c := k.count(x.methods[i].serial)
	if c == nil || now >= c.end {
		return 0, 0
	}
	if k.ledger.tracks(b) {
		return min(max(0, c.used+b.counted()-k.ledger.counted), escrow.MaxCredits), max(c.toppedUp, b.adjustments().ToppedUp)
	}
	return c.used, c.toppedUp
}

// openCarriedLedgers opens a ledger for each key whose present count is only in its retainedKey, which a recovery
// drops. It ignores maxKeys, and ends the recovery holds of those keys' policies, which the recovery starts again.
func (e *retentionEngine) openCarriedLedgers() {
	now := e.m.now
	var tableKeys []string
	for tableKey := range e.keys.Sorted() {
		tableKeys = append(tableKeys, tableKey)
	}
	for _, tableKey := range tableKeys {
		p, key := e.m.owner(binary.BigEndian.Uint32([]byte(tableKey))), []byte(tableKey[4:])
		if p == nil || !p.hasLedgers {
			continue
		}
		b := e.m.ledgers.budgetOf(p, key)
		if used, toppedUp := e.carriedCount(p, key, b, now); used+toppedUp > 0 && (b == nil || now >= b.Window().End) {
			p = e.m.policies.Edit([]byte(p.Name))
			p.notBefore = min(p.notBefore, now)
			e.m.ledgers.openCarried(p, key)
		}
	}
}

// closeLedger is called before b, the budget of a key, is removed or gets a new window.
func (e *retentionEngine) closeLedger(p *policyState, key []byte, b *budget) {
	if x := e.retained(p, e.m.now); x != nil {
		if k := e.editKey(x, key, 0); k != nil {
			k.syncLedger(x, b, e.m.now)
			k.ledger = trackedLedger{}
		}
	}
}

// ledgerCloser returns a function that calls closeLedger for a budget and its table key, or nil if no key is retained.
func (e *retentionEngine) ledgerCloser() func(tableKey string, b *budget) {
	if e.keys.Len() == 0 {
		return nil
	}
	return func(tableKey string, b *budget) { e.closeLedger(e.m.owner(b.policy), []byte(tableKey[4:]), b) }
}

// openLedger is called after b, the budget of a key, has got a new window.
func (e *retentionEngine) openLedger(p *policyState, key []byte, b *budget) {
	x := e.retained(p, e.m.now)
	if x == nil || !p.hasLedgers || len(x.methods) == 0 {
		return
	}
	// Keys that are new since the change get half of the table at most, so that later changes still find room.
	k := e.editKey(x, key, e.m.settings.MaxBudgets/2)
	if k == nil {
		return
	}
	k.ledger = trackLedger(b)
	if i := x.find(p.method(), e.m.now); i >= 0 {
		k.ensureCount(x, x.methods[i].serial, min(b.Window().End, clock.MaxInstant))
	}
}

// restoreLedger implements restoreKey for a policy whose keys have ledgers.
func (e *retentionEngine) restoreLedger(p *policyState, x *retainedPolicy, i int, k *retainedKey, key *locatedKey) {
	if i < 0 {
		return
	}
	now := e.m.now
	k.syncLedger(x, e.m.ledgers.budgetOf(p, key.key), now)
	// The time zone may differ from the one under which the count was retained.
	window := p.windowAt(e.m.keys.limitOf(p, key.key, key.requested, now).billingDay, now)
	c := k.ensureCount(x, x.methods[i].serial, min(window.End, x.methods[i].until)).keyCount
	if now >= c.end {
		return
	}
	if b := e.m.ledgers.restoreCount(p, key, &c); b != nil {
		k.ledger = trackLedger(b)
	}
}

// countReturned is called after holders have returned n credits to b, the revoked budget of a key. If b has leased
// them from a meter or an account that was retained, countReturned subtracts them from that count.
func (e *retentionEngine) countReturned(p *policyState, key []byte, b *budget, n escrow.Credits) {
	now := e.m.now
	x := e.retained(p, now)
	if x == nil || n <= 0 {
		return
	}
	k := e.editKey(x, key, 0)
	if k == nil || k.ledger.id != ledgerID(b) {
		return
	}
	c := k.count(k.ledger.leasedFrom)
	if c == nil || now >= c.end {
		return
	}
	if i := x.find(p.method(), now); i < 0 || x.methods[i].serial != c.serial {
		c.used = max(0, c.used-n)
		return
	}
	counter, located := e.m.keys.counterOf(p), &locatedKey{key: key, at: e.m.locateKey(p, key)}
	// A reset may have forgiven the credits meanwhile.
	if n := min(n, counter.usageOf(p, located, now).inUse()); n > 0 {
		counter.(windowCounter).giveBack(p, located, n)
		k.base = max(0, k.base-n)
	}
}
