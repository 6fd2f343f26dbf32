package fsm

import (
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// rateEngine keeps the state of each key whose strategy does not count on a ledger, such as GCRA or
// a token bucket. Package strategy has the algorithms.
type rateEngine struct {
	m *Machine // nil in a View

	cells *cow.Table[cell] // by the id of the policy's states and key

	cold strategy.State // scratch memory for the state of a key that has no cell yet
}

func newRateEngine(m *Machine) rateEngine { return rateEngine{m: m} }

// A cell is what one key has used under a strategy without windows.
type cell struct {
	strategy.State
	policy uint32 // id of the policy's states
}

// cellTable counts rates of strategies that do not count in windows of a
// ledger.
var cellTable = statesOf(tableSpec[cell]{
	name: "cell", record: recordCell, shards: budgetShards, part: func(c *cell) { c.State = c.Clone() },
	table:  func(s *state) **cow.Table[cell] { return &s.rates.cells },
	append: func(b []byte, key string, c *cell) []byte { return c.Append(appendString(b, key)) },
	read: func(l *loader, r *reader) ([]byte, *cell) {
		key, id := l.idKey(r)
		if r.err != nil {
			return nil, nil
		}
		c, err := &cell{policy: id}, error(nil)
		c.State, r.buf, err = strategy.Decode(r.buf)
		r.accept(err)
		return key, c
	},
	valid: func(_ *Machine, key string, c *cell) error {
		if c.Expires() == 0 {
			return fmt.Errorf("cell %q is cold", key[4:])
		}
		return nil
	},
	owner: func(c *cell) uint32 { return c.policy },
	image: images[cell](func(img *Image) []CellImage { return img.Cells }),
}, stateRule{
	has:  func(p *policy.Policy) bool { return p.Rate.Name != "" },
	same: func(before, after *policy.Policy) bool { return before.Rate.Name == after.Rate.Name }, // whatever the parameters
}, func(c *cell) clock.Millis { return clock.Millis(c.Expires()) })

// preparePolicy builds the strategy of a policy from its parameters.
func (*rateEngine) preparePolicy(p *policyState) (err error) {
	p.rate = nil
	if p.Rate.Name != "" {
		p.rate, err = strategy.New(p.Rate)
	}
	return err
}

// finder returns the finder for the keys of cells.
func (e *rateEngine) finder() finder { return e.cells }

// charge charges a key by its cell.
func (e *rateEngine) charge(p *policyState, k *keyAt, cost int64, d *strategy.Decision) (err error) {
	key := e.m.budgetKey(p.states, k.key)
	c := e.cells.EditAt(k.at, key)
	if c == nil {
		*d, err = e.chargeNewKey(p, k, key, cost)
		return err
	}
	*d = p.rate.Check(&c.State, int64(e.m.now), strategy.Cost(cost))
	if d.Allowed {
		e.cells.NoteExpiry(k.at, clock.Millis(c.Expires()))
		p.Counters.spent(escrow.Credits(cost), 0)
	}
	return nil
}

// chargeNewKey charges a key without a cell. It makes a cell only if the request
// is admitted.
func (e *rateEngine) chargeNewKey(p *policyState, k *keyAt, key []byte, cost int64) (strategy.Decision, error) {
	e.cold = strategy.State{}
	if e.m.now < clock.Millis(p.worn.Expires()) {
		e.cold = p.worn.Clone()
	}
	d := p.rate.Check(&e.cold, int64(e.m.now), strategy.Cost(cost))
	if !d.Allowed {
		return d, nil
	}
	if err := e.m.roomForKey(p); err != nil {
		return strategy.Decision{}, err
	}
	e.cells.PutAt(k.at, key, &cell{e.cold, p.states}, clock.Millis(e.cold.Expires()))
	p.Counters.states++
	p.Counters.spent(escrow.Credits(cost), 0)
	return d, nil
}

// consume charges a key under a strategy that does not count on a ledger.
func (e *rateEngine) consume(p *policyState, key []byte, cost escrow.Credits) (strategy.Decision, error) {
	now := int64(e.m.now)
	if cost == 0 {
		return p.rate.Peek(e.stateOf(p, string(key)), now), nil
	}
	k := keyAt{key: key, at: e.m.spotOf(p, key)}
	var d strategy.Decision
	if err := e.charge(p, &k, int64(cost), &d); err != nil || d.Allowed {
		return d, err
	}
	whole := e.m.budgetKey(p.states, key)
	c := e.cells.EditAt(k.at, whole)
	if c == nil {
		if err := e.m.roomForKey(p); err != nil {
			return strategy.Decision{}, err
		}
		c = e.cells.PutAt(k.at, whole, &cell{p.worn.Clone(), p.states}, 0)
		p.Counters.states++
	}
	p.rate.Consume(&c.State, now, strategy.Cost(int64(cost)))
	e.cells.NoteExpiry(k.at, clock.Millis(c.Expires()))
	p.Counters.spent(cost, 0)
	d = p.rate.Peek(&c.State, now)
	d.Allowed, d.RetryAfter = false, max(1, d.RetryAfter)
	return d, nil
}

func (e *rateEngine) stateOf(p *policyState, key string) *strategy.State {
	if c := e.cells.Get(keyOf(p.states, key)); c != nil {
		return &c.State
	}
	return &p.worn
}

// testPart implements Machine.test for a strategy without windows.
func (e *rateEngine) testPart(x *partAt) {
	p := x.under
	s := &p.worn
	if c := e.cells.Get(e.m.budgetKey(p.states, x.key)); c != nil {
		s = &c.State
	}
	x.Decision, x.fresh = p.rate.Peek(s, int64(e.m.now)), s == &p.worn
	x.Allowed, x.RetryAfter = p.rate.Test(s, int64(e.m.now), strategy.Cost(x.cost)).Allowed, 0
}

// A CellState is one key of a strategy without windows. From Expires on it has
// the same effect as a key that was never used.
type CellState struct {
	Policy, Key string // Policy is "" if it is gone
	Expires     clock.Millis
}

// Cells calls f for each cell, in the order of the snapshot, until f returns
// false.
func (v *View) Cells(f func(CellState) bool) {
	names := v.policyNames()
	for k, c := range v.rates.cells.Sorted() {
		if !f(CellState{names[c.policy], k[4:], clock.Millis(c.Expires())}) {
			return
		}
	}
}
