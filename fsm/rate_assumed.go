package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A strategy without fixed windows cannot tell the units in a key's state apart. Assumed units are therefore also charged to a second
// state, which gives them back as the key's own state does, and which only the status of the key reads. They cannot be released.

// assumedRateTable describes the table of those second states.
var assumedRateTable = tableSpec[rateState]{
	name: "assumed rate state", record: recordAssumedRate, shards: budgetShards, clone: rateTable.clone,
	table:  func(s *state) **cow.Table[rateState] { return &s.rates.assumed },
	append: rateTable.append, read: rateTable.read, verifiesAlone: true,
	size: rateTable.size, attribution: rateTable.attribution,
	validate:         func(*Machine, string, *rateState) error { return nil },
	expiresAt:        recoveredRateTable.expiresAt,
	onRemove:         func(*Machine, *rateState) {},
	omittedFromImage: true,
	hooks:            hooks{ignoredByIdle: true, rarelyExpires: true, expiresWithPolicy: true},
}

// assume notes that the given number of units, which were charged to a key at the instant at, are assumed. The state budget cannot refuse
// the record. It takes the place of a lease or a delegation, or comes with a new key and takes the room of the next one.
func (e *rateEngine) assume(p *policyState, k *resolvedKey, units escrow.Credits, at clock.Millis) {
	if units == 0 {
		return
	}
	tableKey, c := newTableKey(p.statesID, k.key), rateState{policy: p.statesID}
	if kept := cow.Get(e.assumed, tableKey); kept != nil {
		c.State = kept.Clone()
	}
	addUnits(e.rateForRead(p, k).counter, &c.State, at, int64(units))
	if c.removableAt() > e.m.now {
		e.m.bounds.limitHistory(p.Name, &c.State)
		cow.Put(e.assumed, tableKey, &c)
	}
}

// forgetAssumed removes the assumed units of a key that is being reset.
func (e *rateEngine) forgetAssumed(p *policyState, key []byte) {
	cow.Delete(e.assumed, newTableKey(p.statesID, key))
}

// describe implements keyCounter. It finds out how much of the key's usage is assumed.
func (e *rateEngine) describe(p *policyState, k *resolvedKey, now clock.Millis, s *KeyStatus) {
	if k.held != nil {
		return
	}
	tableKey, known := newTableKey(p.statesID, k.key), s.Used
	switch {
	case p.exhaustedAtFor(k.key) != 0:
		known = min(known, e.withoutAssumedUsage(p, k.key, known))
	case cow.Get(e.states, tableKey) == nil: // Any usage is the sketch's estimate.
		known = 0
	}
	if c := cow.Get(e.assumed, tableKey); c != nil {
		known -= escrow.Credits(strategy.RoundUp(strategy.Used(e.rateForRead(p, k).counter, &c.State, int64(now))))
	}
	s.Assumed = s.Used - max(0, known)
}
