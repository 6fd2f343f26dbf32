package fsm

import (
	"fmt"
	"math"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/deadline"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// rateEngine keeps the state of each key whose strategy does not use a ledger, such as GCRA or a
// token bucket. Package strategy implements the algorithms.
type rateEngine struct {
	m *Machine // nil in a View

	states  *cow.Table[rateState]  // by policyState.statesID and key
	pending *cow.Table[pendingKey] // likewise
	// recovered holds the states from before a recovery, with the same keys; see rate_recovery.go.
	recovered *cow.Table[rateState]

	expiries leaseExpiries

	// The following fields are scratch memory. initial is the state of a key that has no record
	// yet. builder holds the strategy for a key's limit, and previous that for the limit before a
	// change.
	initial           strategy.State
	builder, previous strategy.Builder
}

func newRateEngine(m *Machine) rateEngine {
	return rateEngine{m: m, expiries: leaseExpiries{handles: make(map[string]*deadline.Handle)}}
}

// A rateState is the state of one key under a strategy that does not use a ledger.
type rateState struct {
	strategy.State
	policy uint32 // policyState.statesID
	// keptUntil is 0 unless a reset, a refund or a new limit has changed the state; see
	// rateEngine.editExactState. The record then stays until this many minutes after the epoch,
	// even if the State has expired. Minutes fit into the padding of the struct.
	keptUntil uint32
}

const millisPerMinute = 60_000

// keepUntil makes the record stay at least until t, on the cluster clock.
func (c *rateState) keepUntil(t clock.Millis) {
	c.keptUntil = max(c.keptUntil, uint32((min(t, clock.MaxInstant)+millisPerMinute-1)/millisPerMinute))
}

// removableAt returns the time on the cluster clock from which the record has no effect.
func (c *rateState) removableAt() clock.Millis {
	return max(clock.Millis(c.Expires()), clock.Millis(c.keptUntil)*millisPerMinute)
}

// append appends the record's value to b. Most records have no keptUntil, and omit it.
func (c *rateState) append(b []byte) []byte {
	b = c.Append(b)
	if c.keptUntil == 0 {
		return b
	}
	return appendNumbers(b, c.keptUntil)
}

// rateState decodes what rateState.append has written at the end of r.
func (r *reader) rateState(statesID uint32) *rateState {
	c := &rateState{policy: statesID}
	var err error
	c.State, r.buf, err = strategy.Decode(r.buf)
	r.failOn(err)
	if r.err == nil && len(r.buf) > 0 {
		c.keptUntil = uint32(r.count(math.MaxUint32))
		if c.keptUntil == 0 {
			r.fail("a rate state is kept until 0")
		}
	}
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
		return key, r.rateState(id)
	},
	validate: func(_ *Machine, key string, c *rateState) error {
		if c.removableAt() == 0 {
			return fmt.Errorf("rate state %q is empty", key[4:])
		}
		return nil
	},
	owner: func(c *rateState) uint32 { return c.policy },
	image: images[rateState](func(img *Image) []RateStateImage { return img.RateStates }),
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

// finder returns the table of rate states as a finder.
func (e *rateEngine) finder() finder { return e.states }

// charge decides whether a key can pay cost now, charges the key if so, and stores the decision in
// d.
func (e *rateEngine) charge(p *policyState, k *locatedKey, cost int64, d *strategy.Decision) {
	r := e.rateFor(p, k)
	c := e.states.EditAt(k.at, e.m.tableKey(p.statesID, k.key))
	if c == nil {
		*d = e.chargeNewKey(p, k, r, cost, false)
		e.recallEarly(p, k.key, d)
		return
	}
	*d = r.check(&c.State, int64(e.m.now), cost, k.maxDelay)
	if d.Allowed {
		e.states.NoteExpiry(k.at, c.removableAt())
		p.Counters.addWithoutHolder(escrow.Credits(cost), 0)
	} else {
		p.explainDenial(d, c, false, e.m.now)
	}
	if r.pending.Leased > 0 {
		e.recallEarly(p, k.key, d)
	}
}

// chargeNewKey charges a key that has no record. If incurred is true, it charges the cost even if the
// decision is a denial. It stores a charged key's state in a new record or, if the key overflows, in
// the sketch. An unlimited key that overflows is admitted without being counted.
func (e *rateEngine) chargeNewKey(p *policyState, k *locatedKey, r keyRate, cost int64, incurred bool) strategy.Decision {
	now := int64(e.m.now)
	var usage strategy.Summary
	e.initial, usage = e.stateOfNewKey(p, k, r, e.m.now)
	estimated := now < e.initial.Expires()
	d := r.check(&e.initial, now, cost, k.maxDelay)
	charged := d.Allowed || incurred
	if charged && !d.Allowed {
		d = e.addDebt(r, &e.initial, cost)
	}
	p.explainDenial(&d, nil, estimated, e.m.now)
	switch hasRoom := e.m.checkKeyCapacity(p, k.key) == nil; {
	case hasRoom && charged:
		c := &rateState{State: e.initial, policy: p.statesID}
		e.states.PutAt(k.at, e.m.tableKey(p.statesID, k.key), c, c.removableAt())
		p.Counters.states++
	case !hasRoom && !r.unlimited:
		sketched := e.m.overflow(p, &d)
		if sketched && charged {
			usage = p.sketchScale(k.key, r).Add(usage, r.counter, &e.initial, now, strategy.Cost(cost))
			e.m.sketches.record(p, p.sketchID(), k.key, usage)
		}
		charged = d.Allowed || sketched && charged
	}
	if charged {
		p.Counters.addWithoutHolder(escrow.Credits(cost), 0)
	}
	return d
}

// explainDenial corrects the reason of a decision at now whose denial rests on usage that the key
// may not have. c is the key's record, or nil. After a recovery every key starts as exhausted,
// until that assumed usage has expired or a reset or a refund has corrected it. Otherwise, the usage
// is uncertain if estimated is true, which means that the sketch has supplied it.
func (p *policyState) explainDenial(d *strategy.Decision, c *rateState, estimated bool, now clock.Millis) {
	switch {
	case d.Reason != strategy.ReasonLimit, c != nil && c.keptUntil != 0:
	case int64(now) < p.usageAfterRecovery.Expires():
		d.Reason = strategy.ReasonRecovering
	case estimated:
		d.Reason = strategy.ReasonTooManyKeys
	}
}

// consume executes one part of a Consume for a strategy that does not use a ledger. It charges the
// cost even if the decision is a denial.
func (e *rateEngine) consume(p *policyState, k *locatedKey, cost escrow.Credits) strategy.Decision {
	if cost == 0 {
		return e.m.peek(p, k, e.m.now)
	}
	r := e.rateFor(p, k)
	k.at = e.m.locateKey(p, k.key)
	c := e.states.EditAt(k.at, e.m.tableKey(p.statesID, k.key))
	if c == nil {
		return e.chargeNewKey(p, k, r, int64(cost), true)
	}
	d := r.check(&c.State, int64(e.m.now), int64(cost), 0)
	if !d.Allowed {
		d = e.addDebt(r, &c.State, int64(cost))
		p.explainDenial(&d, c, false, e.m.now)
	}
	e.states.NoteExpiry(k.at, c.removableAt())
	p.Counters.addWithoutHolder(cost, 0)
	return d
}

// addDebt charges a cost that the strategy has denied to s, and returns the denial that the same cost
// gets afterwards.
func (e *rateEngine) addDebt(r keyRate, s *strategy.State, cost int64) strategy.Decision {
	r.counter.Consume(s, int64(e.m.now), strategy.Cost(cost))
	return r.pending.Test(r.counter, s, int64(e.m.now), cost)
}

// stateOf returns the state of a key at now, and the key's record or nil. Both are for reading
// only. stateOf may run concurrently with itself.
func (e *rateEngine) stateOf(p *policyState, k *locatedKey, r keyRate, now clock.Millis) (strategy.State, *rateState) {
	if c := e.states.Get(newTableKey(p.statesID, k.key)); c != nil {
		return c.State, c
	}
	s, _ := e.stateOfNewKey(p, k, r, now)
	return s, nil
}

// peek returns the decision for a cost of 1 at now, and whether the key is exempt from onMaxKeys,
// because it has a record or is unlimited. It may run concurrently with itself.
func (e *rateEngine) peek(p *policyState, k *locatedKey, now clock.Millis) (d strategy.Decision, exempt bool) {
	r := e.rateForRead(p, k, now)
	s, c := e.stateOf(p, k, r, now)
	d = r.peek(&s, int64(now))
	p.explainDenial(&d, c, c == nil && int64(now) < s.Expires(), now)
	return d, c != nil || r.unlimited
}

// forecast implements Machine.Forecast. It may run concurrently with itself.
func (e *rateEngine) forecast(p *policyState, k *locatedKey, cost int64, now clock.Millis) strategy.Forecast {
	r := e.rateForRead(p, k, now)
	if r.unlimited {
		return strategy.Forecast{SpendableNow: int64(escrow.MaxCredits) / cost, NextReplenishAt: int64(now), FullAt: int64(now)}
	}
	s, _ := e.stateOf(p, k, r, now)
	f := r.counter.Forecast(&s, int64(now), strategy.Cost(cost))
	if r.pending.Reserved > 0 {
		f.SpendableNow = r.peek(&s, int64(now)).Remaining / cost
	}
	return f
}

// testPart stores in x the decision that this part of a Stack would get, and whether its key needs
// a new record. It charges nothing.
func (e *rateEngine) testPart(x *stackPart) {
	p, now := x.policy, int64(e.m.now)
	r, s := e.rateFor(p, &x.locatedKey), &e.initial
	if c := e.states.Get(e.m.tableKey(p.statesID, x.key)); c != nil {
		s = &c.State
	} else {
		e.initial, _ = e.stateOfNewKey(p, &x.locatedKey, r, e.m.now)
		x.needsRecord = true
	}
	if r.unlimited {
		x.Decision, x.neverOverflows = unlimitedDecision(now), true
		return
	}
	x.Decision = r.pending.Test(strategy.WithMaxDelay(r.counter, x.maxDelay), s, now, x.cost)
	if x.Allowed {
		// A part that is never charged must report the state before the charge.
		before := r.peek(s, now)
		x.Remaining, x.Contract.Remaining, x.ResetAt, x.Delay = before.Remaining, before.Contract.Remaining, before.ResetAt, 0
	}
}

// A RateKeyState describes one key in the rate engine, for tests and tools. From Expires on, which
// is a time on the cluster clock, the key behaves like a key that was never used.
type RateKeyState struct {
	// Policy is "" if the record is an orphan: its policy was deleted or changed its strategy, and
	// the sweep has not removed the record yet.
	Policy, Key string
	Expires     clock.Millis
}

// RateKeys calls f for each key in the rate engine, in snapshot order, until f returns false.
func (v *View) RateKeys(f func(RateKeyState) bool) {
	names := v.policyNames()
	for k, c := range v.rates.states.Sorted() {
		if !f(RateKeyState{names[c.policy], k[4:], c.removableAt()}) {
			return
		}
	}
}
