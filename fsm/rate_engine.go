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
// d. It fails with ErrExhausted if an allowed key is new and the maximum number of keys is reached.
func (e *rateEngine) charge(p *policyState, k *locatedKey, cost int64, d *strategy.Decision) (err error) {
	key := e.m.tableKey(p.statesID, k.key)
	c := e.states.EditAt(k.at, key)
	if c == nil {
		*d, err = e.chargeNewKey(p, k, key, cost)
		return err
	}
	*d = p.rate.Check(&c.State, int64(e.m.now), strategy.Cost(cost))
	if d.Allowed {
		e.states.NoteExpiry(k.at, clock.Millis(c.Expires()))
		p.Counters.addWithoutHolder(escrow.Credits(cost), 0)
	}
	return nil
}

// chargeNewKey charges a key that has no record. It creates the record only if the request is
// allowed.
func (e *rateEngine) chargeNewKey(p *policyState, k *locatedKey, key []byte, cost int64) (strategy.Decision, error) {
	e.initial = strategy.State{}
	if e.m.now < clock.Millis(p.stateAfterRecovery.Expires()) {
		e.initial = p.stateAfterRecovery.Clone()
	}
	d := p.rate.Check(&e.initial, int64(e.m.now), strategy.Cost(cost))
	if !d.Allowed {
		return d, nil
	}
	if err := e.m.checkKeyCapacity(p); err != nil {
		return strategy.Decision{}, err
	}
	e.states.PutAt(k.at, key, &rateState{e.initial, p.statesID}, clock.Millis(e.initial.Expires()))
	p.Counters.states++
	p.Counters.addWithoutHolder(escrow.Credits(cost), 0)
	return d, nil
}

// consume executes one part of a Consume for a strategy that does not use a ledger. It charges the
// cost even if the decision is a denial. It charges nothing and fails with ErrExhausted if the key
// is new and the maximum number of keys is reached.
func (e *rateEngine) consume(p *policyState, key []byte, cost escrow.Credits) (strategy.Decision, error) {
	now := int64(e.m.now)
	if cost == 0 {
		return p.rate.Peek(e.stateOf(p, string(key)), now), nil
	}
	k := locatedKey{key: key, at: e.m.locateKey(p, key)}
	var d strategy.Decision
	if err := e.charge(p, &k, int64(cost), &d); err != nil || d.Allowed {
		return d, err
	}
	tableKey := e.m.tableKey(p.statesID, key)
	c := e.states.EditAt(k.at, tableKey)
	if c == nil {
		if err := e.m.checkKeyCapacity(p); err != nil {
			return strategy.Decision{}, err
		}
		c = e.states.PutAt(k.at, tableKey, &rateState{p.stateAfterRecovery.Clone(), p.statesID}, 0)
		p.Counters.states++
	}
	p.rate.Consume(&c.State, now, strategy.Cost(int64(cost)))
	e.states.NoteExpiry(k.at, clock.Millis(c.Expires()))
	p.Counters.addWithoutHolder(cost, 0)
	d = p.rate.Peek(&c.State, now)
	d.Allowed, d.RetryAfter = false, max(1, d.RetryAfter)
	return d, nil
}

// stateOf returns the state of a key, for reading only. For a key without a record, that is
// p.stateAfterRecovery.
func (e *rateEngine) stateOf(p *policyState, key string) *strategy.State {
	if c := e.states.Get(newTableKey(p.statesID, key)); c != nil {
		return &c.State
	}
	return &p.stateAfterRecovery
}

// testPart stores in x the decision that this part of a Stack would get, and whether its key needs
// a new record. It charges nothing.
func (e *rateEngine) testPart(x *stackPart) {
	p := x.policy
	s := &p.stateAfterRecovery
	if c := e.states.Get(e.m.tableKey(p.statesID, x.key)); c != nil {
		s = &c.State
	}
	// Take Remaining from Peek, because a part that is never charged must report the state before
	// the charge. Take only Allowed from Test.
	x.Decision, x.needsRecord = p.rate.Peek(s, int64(e.m.now)), s == &p.stateAfterRecovery
	x.Allowed, x.RetryAfter = p.rate.Test(s, int64(e.m.now), strategy.Cost(x.cost)).Allowed, 0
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
