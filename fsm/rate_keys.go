package fsm

import (
	"fmt"
	"iter"
	"math"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// usageOf implements keyCounter.
func (e *rateEngine) usageOf(p *policyState, k *resolvedKey, now clock.Millis) KeyUsage {
	r := e.rateForRead(p, k)
	s, _ := e.stateOf(p, k, r, now)
	return r.usageOf(p, &k.limit, &s, now)
}

// usageOf returns the usage of a key with the limit l and the state s.
func (r keyRate) usageOf(p *policyState, l *keyLimit, s *strategy.State, now clock.Millis) KeyUsage {
	u := KeyUsage{
		Leased:    escrow.Credits(r.pending.Leased),
		Limit:     l.CreditsOr(escrow.Credits(p.Rate.Limit)),
		Used:      escrow.Credits(strategy.RoundUp(strategy.Used(r.counter, s, int64(now)))),
		Remaining: escrow.Credits(r.peek(s, int64(now)).Remaining),
	}
	if r.unlimited || r.admitsNothing {
		return u
	}
	u.ResetAt = clock.Millis(r.counter.Forecast(s, int64(now), 1).FullAt)
	if p.Rate.HasBurst() {
		u.Burst = escrow.Credits(r.counter.Limit())
	}
	return u
}

// keysInUse implements keyCounter.
func (e *rateEngine) keysInUse(p *policyState) iter.Seq[string] {
	return func(yield func(string) bool) {
		for key := range keysWithID(e.states, p.statesID) {
			if !yield(key) {
				return
			}
		}
		for key := range keysWithID(e.pending, p.statesID) {
			if cow.Get(e.states, newTableKey(p.statesID, key)) == nil && !yield(key) {
				return
			}
		}
	}
}

// holdersOf implements keyCounter.
func (e *rateEngine) holdersOf(p *policyState, key []byte, _ clock.Millis) []KeyHolder {
	if x := e.pendingOf(p, key); x != nil {
		return e.m.ledgers.describeHolders(&x.Ledger, x.terms.assumedBy)
	}
	return nil
}

// adjust implements keyCounter.
func (e *rateEngine) adjust(p *policyState, k *resolvedKey, c *AdjustKey, _ escrow.Credits) (escrow.Credits, *Wait, error) {
	if c.Kind == TopUp {
		return 0, nil, fmt.Errorf("policy: %q has no fixed windows, so a top-up is %w: "+
			"reset the key, refund units, or give the key a higher limit with an expiry", p.Name, ErrUnsupported)
	}
	r, now := e.rateFor(p, k), int64(e.m.now)
	before, _ := e.stateOf(p, k, r, e.m.now)
	used := strategy.Used(r.counter, &before, now)
	refundable := used
	if c.ChargedAt != 0 { // Under a sliding window, the usage from before the charge cannot stand in for an unreported charge.
		refundable = strategy.RefundCharge(r.counter, new(before.Clone()), now, int64(c.ChargedAt), strategy.Cost(c.Amount))
	}
	if c.needsReports(escrow.Credits(strategy.RoundUp(refundable))) {
		if wait := e.recallLeases(p, k.key); wait != nil {
			return 0, wait, nil
		}
	}
	if used == 0 {
		return 0, nil, nil
	}
	s, err := e.editExactState(p, k, r)
	if err != nil {
		return 0, nil, fmt.Errorf("%w; a key that has a record always has room", err)
	}
	units := math.Inf(1)
	if c.Kind == Refund {
		units = strategy.Cost(c.Amount)
	} else {
		e.forgetAssumed(p, k.key)
	}
	given := strategy.RefundCharge(r.counter, &s.State, now, int64(c.ChargedAt), units)
	cow.NoteExpiry(e.states, k.at, s.removableAt())
	if given == 0 {
		return 0, nil, nil
	}
	return max(1, escrow.Credits(strategy.RoundUp(given))), nil, nil
}

// limitChanged implements keyCounter. It converts the key's state, so that the new rate applies
// from now.
func (e *rateEngine) limitChanged(p *policyState, key []byte, before *keyLimit) {
	e.recallLeases(p, key)
	k := e.m.plainKey(p, key)
	k.at = e.locate(p, key)
	after := &k.limit
	if after.Size == before.Size || strategy.Rate(p.rate) == 0 {
		return
	}
	from := p.rateOf(before, &e.previous)
	s := cow.EditAt(e.states, k.at, e.m.tableKey(p.statesID, key))
	if s == nil {
		if e.m.estimateOf(p, k, e.m.now).Expires() <= int64(e.m.now) {
			return
		}
		// The sketch's estimate can be read only under the limit with which it was written.
		var err error
		s, err = e.editExactState(p, k, from)
		if err != nil {
			return // The key's record was removed, so the key stays in the sketch.
		}
	}
	strategy.Convert(from.counter, p.resizedRate(after.Size, &e.builder), &s.State, int64(e.m.now))
	if s.Expires() == 0 {
		s.keepUntil(e.m.now + 1)
	}
	cow.NoteExpiry(e.states, k.at, s.removableAt())
}

// editExactState returns the record of a key for writing, and creates it from the estimates if
// necessary. The record stays until those estimates have expired, so that they cannot replace a
// lower usage that the caller writes. It sets k.at, and fails if there is no room for the record.
func (e *rateEngine) editExactState(p *policyState, k *resolvedKey, r keyRate) (*rateState, error) {
	now := e.m.now
	k.at = e.locate(p, k.key)
	s := cow.EditAt(e.states, k.at, e.m.tableKey(p.statesID, k.key))
	if s == nil {
		if e.pendingOf(p, k.key) == nil {
			if err := e.m.checkKeyCapacity(p, k.key); err != nil {
				return nil, err
			}
		}
		initial, _ := e.stateOfNewKey(p, k, r, now)
		s = e.addState(p, k, &rateState{State: initial, policy: p.statesID}, now)
	}
	s.keepUntil(max(now+1, clock.Millis(e.m.estimateOf(p, k, now).Expires()), clock.Millis(e.lostUsage(p, k.key, r, now).Expires())))
	return s, nil
}

// collectKeys appends the keys that have a state or pending units to the lists of their policies.
func (e *rateEngine) collectKeys(into keyLists) {
	collectKeys(e.states, into)
	collectKeys(e.pending, into)
	collectKeys(e.recovered, into)
}
