package fsm

import (
	"fmt"
	"iter"
	"math"
	"slices"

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
		e.assumeEstimate(p, k, r, &initial, now)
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

// exportUsage stores the state of a key in l, for a delegation.
func (e *rateEngine) exportUsage(p *policyState, k *resolvedKey, l *homeLimit) {
	if s, _ := e.stateOf(p, k, e.rateFor(p, k), e.m.now); s.Expires() > int64(e.m.now) {
		l.exact.rate = s.Clone()
	}
}

// mergeUsage replaces the state of a delegated key by that of its home plus the root's own costs. The home has counted under the
// limit atHome. mergeUsage modifies home.
func (e *rateEngine) mergeUsage(p *policyState, k *resolvedKey, atHome *keyLimit, home *homeLimit, root *rootHalf) {
	now := int64(e.m.now)
	own, _ := e.stateOf(p, k, e.rateFor(p, k), e.m.now)
	strategy.Halves{
		AtHome: &home.exact.rate, AtRoot: &own, DoubledAtHome: &home.doubled.rate, DoubledAtRoot: &root.doubled.rate,
		RootCosts: int64(root.charged), Limit: int64(max(home.ceiling, p.UnitsAtOnce(k.limit.Size))),
	}.Merge(p.resizedRate(atHome.Size, &e.previous), now)
	if home.exact.rate.Expires() <= now {
		return
	}
	s, err := e.editExactState(p, k, e.rateFor(p, k))
	if err != nil {
		panic("fsm: a delegated key always has room: " + err.Error())
	}
	s.State = home.exact.rate
	if atHome.Size != k.limit.Size {
		strategy.Convert(p.resizedRate(atHome.Size, &e.previous), p.resizedRate(k.limit.Size, &e.builder), &s.State, now)
	}
	e.limitHistory(p, &s.State)
	cow.NoteExpiry(e.states, k.at, s.removableAt())
}

// raiseRecovered raises the usage that a recovery hold has set aside for a key to the given number of units.
func (e *rateEngine) raiseRecovered(p *policyState, k *resolvedKey, units escrow.Credits) {
	tableKey, c := newTableKey(p.statesID, k.key), rateState{policy: p.statesID}
	if kept := cow.Get(e.recovered, tableKey); kept != nil {
		c = rateState{kept.Clone(), kept.policy, kept.keptUntil}
	}
	by := e.rateFor(p, k).counter
	addUnits(by, &c.State, e.m.now, int64(units)-strategy.RoundUp(strategy.Used(by, &c.State, int64(e.m.now))))
	if c.removableAt() > e.m.now {
		cow.Put(e.recovered, tableKey, &c)
	}
}

// takeStatesOf is like takeStates, for all keys of the named policies. It takes none if the table is too large to visit.
func (e *rateEngine) takeStatesOf(policyNames []string) []incurredUsage {
	withStates := slices.DeleteFunc(slices.Clone(policyNames), func(name string) bool {
		return e.m.lookUpPolicy([]byte(name)).Counters.states == 0
	})
	if len(withStates) == 0 || e.states.Len() > e.m.maxScan() {
		return nil
	}
	return e.takeStates(cow.Sorted(e.states), e.m.now, func(p *policyState) bool { return slices.Contains(withStates, p.Name) })
}
