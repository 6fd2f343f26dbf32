package fsm

import (
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// rateEngine keeps the state of each key whose strategy does not use a ledger, such as GCRA or a
// token bucket. Package strategy implements the algorithms.
type rateEngine struct {
	m *Machine // nil in a View

	states *cow.Table[rateState] // by policyState.statesID and key

	initial strategy.State // scratch memory for a key that has no record yet
}

func newRateEngine(m *Machine) rateEngine { return rateEngine{m: m} }

// A rateState is the state of one key under a strategy that does not use a ledger.
type rateState struct {
	strategy.State
	policy uint32 // policyState.statesID
}

// rateTable describes the table of rate states.
var rateTable = keyStateTable(tableSpec[rateState]{
	name: "rate state", record: recordRateState, shards: budgetShards, clone: func(c *rateState) { c.State = c.Clone() },
	table:  func(s *state) **cow.Table[rateState] { return &s.rates.states },
	append: func(b []byte, key string, c *rateState) []byte { return c.Append(appendString(b, key)) },
	read: func(l *loader, r *reader) ([]byte, *rateState) {
		key, id := l.idKey(r)
		if r.err != nil {
			return nil, nil
		}
		c, err := &rateState{policy: id}, error(nil)
		c.State, r.buf, err = strategy.Decode(r.buf)
		r.failOn(err)
		return key, c
	},
	validate: func(_ *Machine, key string, c *rateState) error {
		if c.Expires() == 0 {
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
}, func(c *rateState) clock.Millis { return clock.Millis(c.Expires()) })

// preparePolicy builds the strategy of a policy from its parameters.
func (*rateEngine) preparePolicy(p *policyState) (err error) {
	p.rate = nil
	if p.Rate.Name != "" {
		p.rate, err = strategy.New(p.Rate)
	}
	return err
}

// finder returns the table of rate states as a finder.
func (e *rateEngine) finder() finder { return e.states }

// charge decides whether a key can pay cost now, charges the key if so, and stores the decision in
// d.
func (e *rateEngine) charge(p *policyState, k *locatedKey, cost int64, d *strategy.Decision) {
	c := e.states.EditAt(k.at, e.m.tableKey(p.statesID, k.key))
	if c == nil {
		*d = e.chargeNewKey(p, k, cost, false)
		return
	}
	*d = strategy.WithMaxDelay(p.rate, k.maxDelay).Check(&c.State, int64(e.m.now), strategy.Cost(cost))
	if d.Allowed {
		e.states.NoteExpiry(k.at, clock.Millis(c.Expires()))
		p.Counters.addWithoutHolder(escrow.Credits(cost), 0)
	} else {
		p.explainDenial(d, true, e.m.now)
	}
}

// chargeNewKey charges a key that has no record. If incurred is true, it charges the cost even if the
// decision is a denial. It stores a charged key's state in a new record or, if the key overflows, in
// the sketch.
func (e *rateEngine) chargeNewKey(p *policyState, k *locatedKey, cost int64, incurred bool) strategy.Decision {
	now, usage := int64(e.m.now), e.usageOfNewKey(p, k, e.m.now)
	e.initial = usage.State(p.rate, now)
	d := strategy.WithMaxDelay(p.rate, k.maxDelay).Check(&e.initial, now, strategy.Cost(cost))
	charged := d.Allowed || incurred
	if charged && !d.Allowed {
		d = e.addDebt(p, &e.initial, cost)
	}
	p.explainDenial(&d, false, e.m.now)
	if e.m.checkKeyCapacity(p, k.key) != nil {
		sketched := e.m.overflow(p, &d)
		if sketched && charged {
			e.m.sketches.record(p, p.sketchID(), k.key, usage.Add(p.rate, &e.initial, now, strategy.Cost(cost)))
		}
		charged = d.Allowed || sketched && charged
	} else if charged {
		e.states.PutAt(k.at, e.m.tableKey(p.statesID, k.key), &rateState{e.initial, p.statesID}, clock.Millis(e.initial.Expires()))
		p.Counters.states++
	}
	if charged {
		p.Counters.addWithoutHolder(escrow.Credits(cost), 0)
	}
	return d
}

// explainDenial corrects the reason of a decision at now whose denial rests on usage that the key may not
// have. After a recovery every key starts as exhausted, until that assumed usage has expired. Otherwise,
// the usage of a key that has no record is only the sketch's estimate.
func (p *policyState) explainDenial(d *strategy.Decision, recorded bool, now clock.Millis) {
	switch {
	case d.Reason != strategy.ReasonLimit:
	case int64(now) < p.usageAfterRecovery.Expires():
		d.Reason = strategy.ReasonRecovering
	case !recorded:
		d.Reason = strategy.ReasonTooManyKeys
	}
}

// usageOfNewKey returns an upper bound on the usage of a key that has no record.
func (e *rateEngine) usageOfNewKey(p *policyState, k *locatedKey, now clock.Millis) strategy.Summary {
	return e.m.estimateOf(p, k, now).Join(p.usageAfterRecovery, p.rate, int64(now))
}

// consume executes one part of a Consume for a strategy that does not use a ledger. It charges the
// cost even if the decision is a denial.
func (e *rateEngine) consume(p *policyState, k *locatedKey, cost escrow.Credits) strategy.Decision {
	if cost == 0 {
		return e.m.peek(p, k, e.m.now)
	}
	k.at = e.m.locateKey(p, k.key)
	c := e.states.EditAt(k.at, e.m.tableKey(p.statesID, k.key))
	if c == nil {
		return e.chargeNewKey(p, k, int64(cost), true)
	}
	d := p.rate.Check(&c.State, int64(e.m.now), strategy.Cost(int64(cost)))
	if !d.Allowed {
		d = e.addDebt(p, &c.State, int64(cost))
		p.explainDenial(&d, true, e.m.now)
	}
	e.states.NoteExpiry(k.at, clock.Millis(c.Expires()))
	p.Counters.addWithoutHolder(cost, 0)
	return d
}

// addDebt charges a cost that the strategy has denied to s, and returns the denial that the same cost
// gets afterwards.
func (e *rateEngine) addDebt(p *policyState, s *strategy.State, cost int64) strategy.Decision {
	p.rate.Consume(s, int64(e.m.now), strategy.Cost(cost))
	return p.rate.Test(s, int64(e.m.now), strategy.Cost(cost))
}

// stateOf returns the state of a key at now, for reading only, and whether the key has a record. It
// may run concurrently with itself.
func (e *rateEngine) stateOf(p *policyState, k *locatedKey, now clock.Millis) (s strategy.State, recorded bool) {
	if c := e.states.Get(newTableKey(p.statesID, k.key)); c != nil {
		return c.State, true
	}
	return e.usageOfNewKey(p, k, now).State(p.rate, int64(now)), false
}

// testPart stores in x the decision that this part of a Stack would get, and whether its key needs
// a new record. It charges nothing.
func (e *rateEngine) testPart(x *stackPart) {
	p, now := x.policy, int64(e.m.now)
	s := &e.initial
	if c := e.states.Get(e.m.tableKey(p.statesID, x.key)); c != nil {
		s = &c.State
	} else {
		e.initial, x.needsRecord = e.usageOfNewKey(p, &x.locatedKey, e.m.now).State(p.rate, now), true
	}
	x.Decision = strategy.WithMaxDelay(p.rate, x.maxDelay).Test(s, now, strategy.Cost(x.cost))
	if x.Allowed {
		// A part that is never charged must report the state before the charge.
		before := p.rate.Peek(s, now)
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
		if !f(RateKeyState{names[c.policy], k[4:], clock.Millis(c.Expires())}) {
			return
		}
	}
}
