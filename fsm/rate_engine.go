package fsm

import (
	"fmt"
	"math"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// rateEngine keeps the state of each key whose strategy does not use a ledger, such as GCRA or a
// token bucket. Package strategy implements the algorithms.
type rateEngine struct {
	m *Machine // nil in a View

	states  *cow.Table[rateState]  // by policyState.statesID and key
	pending *cow.Table[pendingKey] // likewise
	// recovered holds the states from before a recovery, with the same keys; see rate_recovery.go.
	recovered *cow.Table[rateState]
	// assumed has the assumed part of some states; see rate_assumed.go.
	assumed *cow.Table[assumedRate]

	// expiries orders the table keys of the keys that have terms by pendingKey.expiryCheckAt.
	expiries expiryQueue[string]

	// The following fields are scratch memory. initial is the state of a key that has no record
	// yet. builder holds the strategy for a key's limit, and previous that for the limit before a
	// change.
	initial           strategy.State
	builder, previous strategy.Builder
}

func newRateEngine(m *Machine) rateEngine {
	return rateEngine{m: m, expiries: newExpiryQueue(strings.Compare)}
}

// A rateState is the state of one key under a strategy that does not use a ledger.
type rateState struct {
	strategy.State
	policy uint32 // policyState.statesID
	// keptUntil is 0 unless a reset, a refund or a new limit has changed the state; see
	// rateEngine.editExactState. The record then stays until this time, even if the State has expired.
	keptUntil epochMinutes
}

// An epochMinutes is an instant on the cluster clock in whole minutes. It takes half the memory of a clock.Millis in a record.
type epochMinutes uint32

const millisPerMinute = 60_000

// minutesUntil rounds an instant up to a whole minute.
func minutesUntil(t clock.Millis) epochMinutes {
	return epochMinutes((min(t, clock.MaxInstant) + millisPerMinute - 1) / millisPerMinute)
}

func (m epochMinutes) instant() clock.Millis { return clock.Millis(m) * millisPerMinute }

func (r *reader) epochMinutes() epochMinutes { return epochMinutes(r.count(math.MaxUint32)) }

// keepUntil makes the record stay at least until t, on the cluster clock.
func (c *rateState) keepUntil(t clock.Millis) {
	c.keptUntil = max(c.keptUntil, minutesUntil(t))
}

// removableAt returns the time on the cluster clock from which the record has no effect.
func (c *rateState) removableAt() clock.Millis {
	return max(clock.Millis(c.Expires()), c.keptUntil.instant())
}

// tagRateKeptUntil is the optional field of a rate state's record that has rateState.keptUntil.
const tagRateKeptUntil fieldTag = 1

// append appends the record's value to b.
func (c *rateState) append(b []byte) []byte {
	return appendNumberField(c.Append(b), tagRateKeptUntil, c.keptUntil)
}

// rateState decodes what rateState.append has written.
func (r *reader) rateState(statesID uint32) rateState {
	c := rateState{policy: statesID}
	var err error
	c.State, r.buf, err = strategy.Decode(r.buf)
	r.failOn(err)
	c.keptUntil = epochMinutes(r.numberField(tagRateKeptUntil, math.MaxUint32))
	return c
}

// rateTable describes the table of rate states.
var rateTable = keyStateTable(tableSpec[rateState]{
	name: "rate state", record: recordRateState, shards: budgetShards, clone: func(c *rateState) { c.State = c.Clone() },
	table:  func(s *state) **cow.Table[rateState] { return &s.rates.states },
	append: func(b []byte, key string, c *rateState) []byte { return c.append(appendString(b, key)) },
	read: func(l *loader, r *reader) ([]byte, *rateState) {
		key, id := l.idKey(r)
		if r.err != nil {
			return nil, nil
		}
		l.scratch.rateState = r.rateState(id)
		return key, &l.scratch.rateState
	},
	verifiesAlone: true,
	validate: func(_ *Machine, key string, c *rateState) error {
		if c.removableAt() == 0 {
			return fmt.Errorf("rate state %q is empty", key[4:])
		}
		return nil
	},
	onRemoveKey: func(m *Machine, key string, c *rateState) {
		m.forgetState(c.policy)
		m.rates.countIfPending([]byte(key), -1)
	},
	owner:       func(c *rateState) uint32 { return c.policy },
	size:        (*rateState).size,
	attribution: func(c *rateState) attribution { return attributeToID(c.policy) },
	image:       images[rateState](func(img *Image) []RateStateImage { return img.RateStates }),
}, stateRule{
	has: func(p *policy.Policy) bool { return p.Rate.Name != "" },
	// The states stay valid if only the strategy's parameters change.
	compatible: func(before, after *policy.Policy) bool { return before.Rate.Name == after.Rate.Name },
}, (*rateState).removableAt)

// preparePolicy builds the strategy of a policy from its parameters.
func (*rateEngine) preparePolicy(p *policyState) (err error) {
	p.rate, p.planRates = nil, planRates{}
	if p.Rate.Name == "" {
		return nil
	}
	p.rate, err = strategy.New(p.Rate)
	if err == nil {
		p.planRates = p.findPlanRates()
	}
	return err
}

// locate implements counter.
func (e *rateEngine) locate(p *policyState, key []byte) cow.Location {
	return cow.Locate(e.states, e.m.tableKey(p.statesID, key))
}

// expect implements counter.
func (e *rateEngine) expect(at cow.Location) { cow.Expect(e.states, at) }

// prefetch implements counter.
func (e *rateEngine) prefetch() { cow.Prefetch(e.states) }

// hasRecord implements counter.
func (e *rateEngine) hasRecord(p *policyState, key []byte) bool {
	return cow.Get(e.states, e.m.tableKey(p.statesID, key)) != nil || e.pendingOf(p, key) != nil
}

// test implements counter. A part that charges nothing ignores leased units, because a recall would probably make room.
func (e *rateEngine) test(x *part, now clock.Millis) {
	p, r := x.policy, e.rateOfPart(x)
	x.hasLeases = r.pending.Leased > 0
	if x.isTest() || x.cost == 0 {
		r.pending.Leased = 0
	}
	s, c := e.stateForTest(x, r, now)
	switch {
	case c != nil || e.pendingOf(p, x.key) != nil:
	case r.unlimited && x.purpose != forReservation:
		x.record = wantsRecord
	default:
		x.record = needsRecord
	}
	r.testPart(x, s, now)
	if x.Allowed {
		return
	}
	isEstimated := int64(now) < s.Expires()
	if c != nil {
		x.withheld = e.withheldFrom(p, x.key, r, s, now)
		isEstimated = x.withheld > 0 || e.hasStartedFromEstimate(x, now) || p.mayHaveMergedEntries(now)
	}
	p.explainDenial(&x.Decision, c, isEstimated, now)
}

// limitHistory calls boundEngine.limitHistory for the state of a key. Merged entries can deny the key later than its own usage would.
func (e *rateEngine) limitHistory(p *policyState, s *strategy.State) {
	before := s.Entries()
	e.m.bounds.limitHistory(p.nameForRoom(), s)
	if s.Entries() < before {
		p.inexactUntil = max(p.inexactUntil, min(clock.Millis(s.Expires()), clock.MaxInstant))
	}
}

// mayHaveMergedEntries reports whether limitHistory may have merged entries of one of the policy's keys that still count at now.
func (p *policyState) mayHaveMergedEntries(now clock.Millis) bool {
	isSlidingWindow := strategy.Rate(p.rate) == 0
	return isSlidingWindow && now < p.inexactUntil
}

// testPart sets the decision of a part whose key has the state s.
func (r keyRate) testPart(x *part, s *strategy.State, now clock.Millis) {
	decidesAllCostsAlike := r.unlimited || r.admitsNothing
	if x.purpose == forContractPeek || decidesAllCostsAlike {
		x.Decision = r.peek(s, int64(now))
	} else {
		x.Decision = r.test(s, int64(now), x.need, x.maxDelay)
	}
}

// stateForTest is like stateOf for the key of a part. Outside ModeTest it does not allocate, and the state is valid until
// the next call.
func (e *rateEngine) stateForTest(x *part, r keyRate, now clock.Millis) (*strategy.State, *rateState) {
	if x.isTest() {
		s, c := e.stateOf(x.policy, &x.resolvedKey, r, now)
		if x.queued > 0 && x.policy.Strategy == policy.LeakyBucket { // Its state points to nothing, so this changes only the copy.
			r.counter.Consume(&s, int64(now), strategy.Cost(x.queued))
		}
		return &s, c
	}
	if c := cow.Get(e.states, e.m.tableKey(x.policy.statesID, x.key)); c != nil {
		return &c.State, c
	}
	e.initial, _ = e.stateOfNewKey(x.policy, &x.resolvedKey, r, now)
	return &e.initial, nil
}

// count implements counter. An estimate becomes pending if it can.
func (e *rateEngine) count(x *part) {
	p := x.policy
	if x.estimated > 0 && e.canReserve(x) {
		e.reservePart(x)
		return
	}
	if x.isIncurred && p.exhaustedAt != 0 {
		defer e.setAsideUncounted(x, e.unitsSinceRecovery(x))
	}
	r := e.rateFor(p, &x.resolvedKey)
	if c := cow.EditAt(e.states, x.at, e.m.tableKey(p.statesID, x.key)); c != nil {
		r.addCost(x, &c.State, e.m.now)
		e.updateWithheld(p, x.key, r, &c.State, x.cost, e.m.now)
		e.limitHistory(p, &c.State)
		p.explainDenial(&x.Decision, c, e.hasStartedFromEstimate(x, e.m.now), e.m.now)
		cow.NoteExpiry(e.states, x.at, c.removableAt())
	} else {
		e.countNewKey(x, r)
	}
	switch {
	case r.pending.Leased == 0:
	case x.Allowed:
		e.recallEarly(p, x.key, &x.Decision)
	default: // The key is in debt, so its holders must stop admitting requests.
		e.recallLeases(p, x.key)
	}
}

// noteDenial implements counter.
func (e *rateEngine) noteDenial(x *part) {
	e.spendWithheld(x)
	e.recallEarly(x.policy, x.key, &x.Decision)
}

// countNewKey counts a part whose key has no record. It stores the key's state in a new record or, if the key overflows, in
// the sketch. An unlimited key for which there is no room is not counted.
func (e *rateEngine) countNewKey(x *part, r keyRate) {
	p, now := x.policy, int64(e.m.now)
	var usage strategy.Summary
	e.initial, usage = e.stateOfNewKey(p, &x.resolvedKey, r, e.m.now)
	isEstimated := now < e.initial.Expires()
	if x.room == getsRecord || e.pendingOf(p, x.key) != nil {
		e.assumeEstimate(p, &x.resolvedKey, r, &e.initial, e.m.now)
	}
	r.addCost(x, &e.initial, e.m.now)
	e.updateWithheld(p, x.key, r, &e.initial, x.cost, e.m.now)
	p.explainDenial(&x.Decision, nil, isEstimated, e.m.now)
	switch {
	case e.pendingOf(p, x.key) != nil: // The key already has its place, so applyMaxKeys has not counted it for the sweep.
		e.m.newKeys++
		fallthrough
	case x.room == getsRecord:
		c := &rateState{State: e.initial, policy: p.statesID}
		e.addState(p, &x.resolvedKey, c, c.removableAt())
	case x.room == overflows && p.sketchesOverflow():
		usage = p.sketchScale(x.key, r).Add(usage, r.counter, &e.initial, now, strategy.Cost(x.cost))
		e.m.sketches.record(p, p.sketchID(), x.key, usage)
	}
}

// addState stores c as the state of a key that has none, and returns the record for writing. k.at must be set. The sweep
// examines the record from expiresAt on.
func (e *rateEngine) addState(p *policyState, k *resolvedKey, c *rateState, expiresAt clock.Millis) *rateState {
	tableKey := e.m.tableKey(p.statesID, k.key)
	p.Counters.states++
	e.countIfPending(tableKey, 1)
	return cow.PutAt(e.states, k.at, tableKey, c, expiresAt)
}

// explainDenial corrects the reason of a decision at now whose denial rests on usage that the key
// may not have. c is the key's record, or nil. After a recovery every key starts as exhausted,
// until that assumed usage has expired or a reset or a refund has corrected it. Otherwise, the usage
// is uncertain if estimated is true, which means that the sketch has supplied it, or that entries were merged.
func (p *policyState) explainDenial(d *strategy.Decision, c *rateState, estimated bool, now clock.Millis) {
	isCorrected := c != nil && c.keptUntil != 0
	switch {
	case d.Reason != strategy.ReasonLimit:
	case int64(now) < p.usageAfterRecovery.Expires() && !isCorrected:
		d.Reason = strategy.ReasonRecovering
	case estimated:
		d.Reason = strategy.ReasonTooManyKeys
	}
}

// addCost adds the cost of a tested part to s, the state of its key, and updates the part's decision. If the strategy denies the
// cost, the key goes into debt, and a part that did not fit gets the denial that the same cost would get afterwards.
func (r keyRate) addCost(x *part, s *strategy.State, at clock.Millis) {
	now := int64(at)
	d := r.check(s, now, x.cost, x.maxDelay)
	if !d.Allowed {
		if x.Allowed && x.policy.Strategy == policy.LeakyBucket { // A crossing part waits for the turn of its first unit.
			x.Delay = r.pending.Test(r.counter, s, now, 1).Delay
		}
		r.counter.Consume(s, now, strategy.Cost(x.cost))
		d = r.pending.Test(r.counter, s, now, x.cost)
	}
	if d.Allowed == x.Allowed && !r.admitsNothing {
		x.Decision = d
		return
	}
	// The part is crossing, was tested on top of another one, or has a limit of 0.
	after := r.peek(s, now)
	x.Remaining, x.Contract.Remaining, x.ResetAt = after.Remaining, after.Contract.Remaining, after.ResetAt
}

// stateOf returns the state of a key at now, and the key's record or nil. Both are for reading
// only. stateOf may run concurrently with itself.
func (e *rateEngine) stateOf(p *policyState, k *resolvedKey, r keyRate, now clock.Millis) (strategy.State, *rateState) {
	if c := cow.Get(e.states, newTableKey(p.statesID, k.key)); c != nil {
		return c.State, c
	}
	s, _ := e.stateOfNewKey(p, k, r, now)
	return s, nil
}

// forecast implements Machine.Forecast. It may run concurrently with itself.
func (e *rateEngine) forecast(p *policyState, k *resolvedKey, cost int64, now clock.Millis) strategy.Forecast {
	r := e.rateForRead(p, k)
	s, _ := e.stateOf(p, k, r, now)
	return r.forecast(&s, cost, now)
}

// forecast returns the forecast for a key with the state s.
func (r keyRate) forecast(s *strategy.State, cost int64, now clock.Millis) strategy.Forecast {
	if r.unlimited {
		return strategy.Forecast{SpendableNow: int64(escrow.MaxCredits) / cost, NextReplenishAt: int64(now), FullAt: int64(now)}
	}
	f := r.counter.Forecast(s, int64(now), strategy.Cost(cost))
	if r.pending.Reserved > 0 || r.admitsNothing {
		f.SpendableNow = r.peek(s, int64(now)).Remaining / cost
	}
	return f
}
