package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A strategy without fixed windows cannot tell the units in a key's state apart. Assumed units are therefore also charged to a second
// state, which gives them back as the key's own state does. That state only explains denials, and its units cannot be released.

// An assumedRate is the second state of a key.
type assumedRate struct {
	// rateState has the assumed units. Its field keptUntil keeps the record while withheld is not 0.
	rateState
	// withheld is how many more units the key would have if it had not started from the sketch's estimate. It is 0 under a sliding
	// window, whose units expire one by one. GCRA and the buckets give units back at a fixed rate, so a key that stays busy lacks
	// these units even after the estimate has expired. For example, a key with a burst of 10 that starts from an estimate of 6,
	// and then keeps up the full rate, has a burst of only 4 until it slows down.
	withheld escrow.Credits
}

// tagAssumedWithheld is the optional field that has assumedRate.withheld.
const tagAssumedWithheld fieldTag = tagRateKeptUntil + 1

// assumedRateTable describes the table of the second states.
var assumedRateTable = tableSpec[assumedRate]{
	name: "assumed rate state", record: recordAssumedRate, shards: budgetShards,
	clone: func(c *assumedRate) { c.State = c.Clone() },
	table: func(s *state) **cow.Table[assumedRate] { return &s.rates.assumed },
	append: func(b []byte, key string, c *assumedRate) []byte {
		return appendNumberField(c.append(appendString(b, key)), tagAssumedWithheld, c.withheld)
	},
	read: func(l *loader, r *reader) ([]byte, *assumedRate) {
		key, id := l.idKey(r)
		if r.err != nil {
			return nil, nil
		}
		c := &assumedRate{rateState: r.rateState(id)}
		c.withheld = escrow.Credits(r.numberField(tagAssumedWithheld, uint64(escrow.MaxCredits)))
		return key, c
	},
	verifiesAlone:    true,
	size:             (*assumedRate).size,
	attribution:      func(c *assumedRate) attribution { return attributeToID(c.policy) },
	validate:         func(*Machine, string, *assumedRate) error { return nil },
	expiresAt:        func(m *Machine, c *assumedRate) clock.Millis { return recoveredRateTable.expiresAt(m, &c.rateState) },
	onRemove:         func(*Machine, *assumedRate) {},
	omittedFromImage: true,
	hooks:            hooks{ignoredByIdle: true, rarelyExpires: true, expiresWithPolicy: true},
}

// assumedOf returns the second state of a key for reading, or nil. It may run concurrently with itself.
func (e *rateEngine) assumedOf(p *policyState, key []byte) *assumedRate {
	if e.assumed.Len() == 0 {
		return nil
	}
	var buf [policyIDLen + MaxKeyLen]byte
	return cow.Get(e.assumed, appendTableKey(buf[:0], p.statesID, key))
}

// assume notes that the given number of units, which were charged to a key at the instant at, are assumed. The maximum state size cannot
// refuse the record. It takes the place of a lease or a delegation, or comes with a new key and takes the room of the next one.
func (e *rateEngine) assume(p *policyState, k *resolvedKey, units escrow.Credits, at clock.Millis) {
	if units == 0 {
		return
	}
	c := assumedRate{rateState: rateState{policy: p.statesID}}
	if kept := e.assumedOf(p, k.key); kept != nil {
		c = *kept
		c.State = kept.Clone()
	}
	addUnits(e.rateForRead(p, k).counter, &c.State, at, int64(units))
	if c.removableAt() > e.m.now {
		e.m.bounds.limitHistory(p.nameForRoom(), &c.State)
		cow.Put(e.assumed, newTableKey(p.statesID, k.key), &c)
	}
}

// forgetAssumed removes the assumed units of a key that is being reset.
func (e *rateEngine) forgetAssumed(p *policyState, key []byte) {
	cow.Delete(e.assumed, newTableKey(p.statesID, key))
}

// assumeEstimate notes that the usage in s, the first state of a key at the instant at, is only the sketch's estimate.
func (e *rateEngine) assumeEstimate(p *policyState, k *resolvedKey, r keyRate, s *strategy.State, at clock.Millis) {
	if int64(at) >= s.Expires() || p.exhaustedAtFor(k.key) != 0 {
		return
	}
	units := r.unitsInUse(s, at)
	e.assume(p, k, units, at)
	if isPaced := strategy.Rate(p.rate) > 0; isPaced {
		e.setWithheld(p, k.key, units, clock.Millis(s.Expires()))
	}
}

// unitsInUse returns how many units of s count against the key's limit at the instant at.
func (r keyRate) unitsInUse(s *strategy.State, at clock.Millis) escrow.Credits {
	return escrow.Credits(strategy.RoundUp(strategy.Used(r.counter, s, int64(at))))
}

// setWithheld sets assumedRate.withheld for a key, if the key has a second state. That state is then kept at least
// until the given time on the cluster clock.
func (e *rateEngine) setWithheld(p *policyState, key []byte, units escrow.Credits, until clock.Millis) {
	kept := e.assumedOf(p, key)
	if kept == nil {
		return
	}
	c := *kept
	c.State, c.withheld = kept.Clone(), max(0, units)
	if c.withheld > 0 {
		c.keepUntil(until)
	}
	cow.Put(e.assumed, newTableKey(p.statesID, key), &c)
}

// withheldFrom returns assumedRate.withheld for a key that has the state s at the instant at. The estimate can withhold no more
// than is in use. withheldFrom may run concurrently with itself.
func (e *rateEngine) withheldFrom(p *policyState, key []byte, r keyRate, s *strategy.State, at clock.Millis) escrow.Credits {
	if c := e.assumedOf(p, key); c != nil && c.withheld > 0 {
		return min(c.withheld, r.unitsInUse(s, at))
	}
	return 0
}

// updateWithheld must be called after the given units were added to s, the state of a key, at the instant at.
func (e *rateEngine) updateWithheld(p *policyState, key []byte, r keyRate, s *strategy.State, added int64, at clock.Millis) {
	if c := e.assumedOf(p, key); c != nil && c.withheld > 0 {
		e.setWithheld(p, key, min(c.withheld, r.unitsInUse(s, at)-escrow.Credits(added)), clock.Millis(s.Expires()))
	}
}

// crowdedAfterDenial is how long a policy is reported as crowded after a denial because of withheld units, in ms. It is not reported
// before, because a key that keeps up the full rate may lack its units for ever without being denied.
const crowdedAfterDenial = 5 * millisPerMinute

// spendWithheld must be called for a part that was denied. Without the estimate, its cost would have been admitted, and would
// have used up withheld units. A key that goes on exceeding its limit is therefore blocked in the end.
func (e *rateEngine) spendWithheld(x *part) {
	if x.withheld > 0 && x.Reason == strategy.ReasonTooManyKeys {
		e.setWithheld(x.policy, x.key, x.withheld-escrow.Credits(x.cost), 0)
		x.policy.inexactUntil = max(x.policy.inexactUntil, min(e.m.now+crowdedAfterDenial, clock.MaxInstant))
	}
}

// hasStartedFromEstimate reports whether the state of a part's key still has usage that the sketch has estimated.
func (e *rateEngine) hasStartedFromEstimate(x *part, now clock.Millis) bool {
	if int64(now) >= x.sketched.Expires() {
		return false
	}
	assumed := e.assumedOf(x.policy, x.key)
	return assumed != nil && int64(now) < assumed.Expires()
}
