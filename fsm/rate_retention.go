package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/strategy"
)

func (e *rateEngine) collectKeys(into keyLists) {
	collectKeys(e.states, into)
	collectKeys(e.pending, into)
}

// copyCount returns a copy of a key's state, or zero if the key has no usage. If withLeased is true, the units that
// holders have leased count as used.
func (e *rateEngine) copyCount(p *policyState, key []byte, withLeased bool) (c keyCount) {
	if s := e.states.Get(newTableKey(p.statesID, key)); s != nil && int64(e.m.now) < s.Expires() {
		c.state, c.end = s.Clone(), clock.Millis(s.Expires())
	}
	if withLeased {
		c.used = min(escrow.Credits(e.rateForRead(p, &locatedKey{key: key}, e.m.now).pending.Leased), escrow.MaxCredits)
	}
	if c.used > 0 {
		c.end = max(c.end, e.m.now+1)
	}
	return c
}

// restoreCount implements countRestorer. The retained state replaces the key's present one. c.used is charged
// now, because the times of those requests are unknown, and at most up to the key's limit.
func (e *rateEngine) restoreCount(p *policyState, k *locatedKey, c *keyCount) {
	r, now := e.rateFor(p, k), int64(e.m.now)
	s := c.state.Clone()
	if n := min(int64(c.used), r.peek(&s, now).Remaining); n > 0 && !r.unlimited {
		r.counter.Consume(&s, now, strategy.Cost(n))
	}
	// An estimate, such as the assumed usage after a recovery, must not be replaced by a lower usage.
	estimate, _ := e.stateOfNewKey(p, k, r, e.m.now)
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
