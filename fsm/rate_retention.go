package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/strategy"
)

func (e *rateEngine) collectKeys(into keyLists) {
	collectKeys(e.states, into)
	collectKeys(e.pending, into)
	collectKeys(e.recovered, into)
}

// copyCount returns a copy of a key's state, or zero if the key has no usage. If withLeased is true, the units that
// holders have leased count as used.
func (e *rateEngine) copyCount(p *policyState, key []byte, withLeased bool) keyCount {
	c, isHeld := e.heldCount(p, key)
	if s := e.states.Get(newTableKey(p.statesID, key)); !isHeld && s != nil && int64(e.m.now) < s.Expires() {
		c.state, c.end = s.Clone(), clock.Millis(s.Expires())
	}
	if withLeased {
		c.used = min(c.used+escrow.Credits(e.rateForRead(p, &locatedKey{key: key}, e.m.now).pending.Leased), escrow.MaxCredits)
	}
	if c.used > 0 {
		c.end = max(c.end, e.m.now+1)
	}
	return c
}

// heldCount returns the count of a key without the usage that a recovery hold assumes: the state that the recovery
// has set aside, and the units that were used since. isHeld is false if the key's usage includes no assumed usage.
// heldCount may run on a View.
func (e *rateEngine) heldCount(p *policyState, key []byte) (c keyCount, isHeld bool) {
	if p.exhaustedAt == 0 {
		return c, false
	}
	tableKey := newTableKey(p.statesID, key)
	units, isHeld := e.incurredUnits(p, key, e.states.Get(tableKey), e.m.now)
	if s := e.recovered.Get(tableKey); isHeld && s != nil && int64(e.m.now) < s.Expires() {
		c.state, c.end = s.Clone(), clock.Millis(s.Expires())
	}
	c.used = min(escrow.Credits(units), escrow.MaxCredits)
	return c, isHeld
}

// restoreCount implements countRestorer. The retained state replaces the key's present one. c.used is charged
// now, because the times of those requests are unknown, and at most up to the key's limit. During
// a recovery hold, the retained state is set aside again, and c.used comes on top of the assumed usage.
func (e *rateEngine) restoreCount(p *policyState, k *locatedKey, c *keyCount) {
	r, now := e.rateFor(p, k), int64(e.m.now)
	s := c.state.Clone()
	estimate, _ := e.stateOfNewKey(p, k, r, e.m.now)
	if now < e.lostUsage(p, k.key, r, e.m.now).Expires() {
		if now < s.Expires() {
			e.recovered.Put(newTableKey(p.statesID, k.key), &rateState{State: s, policy: p.statesID})
		}
		if c.used == 0 {
			return
		}
		s = estimate.Clone()
	}
	if n := min(int64(c.used), r.peek(&s, now).Remaining); n > 0 && !r.unlimited {
		r.counter.Consume(&s, now, strategy.Cost(n))
	}
	// An estimate must not be replaced by a lower usage.
	if s.Expires() <= now || strategy.Used(r.counter, &s, now) < strategy.Used(r.counter, &estimate, now) {
		return
	}
	tableKey := e.m.tableKey(p.statesID, k.key)
	at := e.states.Locate(tableKey)
	if old := e.states.EditAt(at, tableKey); old != nil {
		old.State = s
		e.states.NoteExpiry(at, old.removableAt())
		return
	}
	e.states.PutAt(at, tableKey, &rateState{State: s, policy: p.statesID}, clock.Millis(s.Expires()))
	p.Counters.states++
}
