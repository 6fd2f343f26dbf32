package fsm

import (
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// A cell is what one key has used under a strategy without windows.
type cell struct {
	strategy.State
	policy uint32 // id of the policy's states
}

// cellEngine counts rates of strategies that do not count in windows of a
// ledger.
var cellEngine = statesOf(records[cell]{
	name: "cell", record: recordCell, shards: budgetShards, part: func(c *cell) { c.State = c.Clone() },
	table:  func(s *state) **cow.Table[cell] { return &s.cells },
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
	hooks: hooks{commands: []command{checkCommand, stackCommand, consumeCommand}, prepare: func(p *policyState) (err error) {
		if p.rate = nil; p.Rate.Name != "" {
			p.rate, err = strategy.New(p.Rate)
		}
		return err
	}},
}, stateRule{
	has:  func(p *policy.Policy) bool { return p.Rate.Name != "" },
	same: func(before, after *policy.Policy) bool { return before.Rate.Name == after.Rate.Name }, // whatever the parameters
}, func(c *cell) clock.Millis { return clock.Millis(c.Expires()) })

// spend charges a key by its cell.
func (m *Machine) spend(p *policyState, k *keyAt, cost int64, d *strategy.Decision) (err error) {
	key := m.budgetKey(p.states, k.key)
	c := m.cells.EditAt(k.at, key)
	if c == nil {
		*d, err = m.spendCold(p, k, key, cost)
		return err
	}
	*d = p.rate.Check(&c.State, int64(m.now), strategy.Cost(cost))
	if d.Allowed {
		m.cells.NoteExpiry(k.at, clock.Millis(c.Expires()))
		p.Counters.spent(escrow.Credits(cost), 0)
	}
	return nil
}

// spendCold charges a key without a cell. It makes a cell only if the request
// is admitted.
func (m *Machine) spendCold(p *policyState, k *keyAt, key []byte, cost int64) (strategy.Decision, error) {
	m.work.cold = strategy.State{}
	if m.now < clock.Millis(p.worn.Expires()) {
		m.work.cold = p.worn.Clone()
	}
	d := p.rate.Check(&m.work.cold, int64(m.now), strategy.Cost(cost))
	if !d.Allowed {
		return d, nil
	}
	if err := m.roomForKey(p); err != nil {
		return strategy.Decision{}, err
	}
	m.cells.PutAt(k.at, key, &cell{m.work.cold, p.states}, clock.Millis(m.work.cold.Expires()))
	p.Counters.states++
	p.Counters.spent(escrow.Credits(cost), 0)
	return d, nil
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
	for k, c := range v.cells.Sorted() {
		if !f(CellState{names[c.policy], k[4:], clock.Millis(c.Expires())}) {
			return
		}
	}
}

// consumeRate charges a key under a strategy that does not count on a ledger.
func (m *Machine) consumeRate(p *policyState, key []byte, cost escrow.Credits) (strategy.Decision, error) {
	now := int64(m.now)
	if cost == 0 {
		return p.rate.Peek(m.stateOf(p, string(key)), now), nil
	}
	k := keyAt{key: key, at: m.spotOf(p, key)}
	var d strategy.Decision
	if err := m.spend(p, &k, int64(cost), &d); err != nil || d.Allowed {
		return d, err
	}
	whole := m.budgetKey(p.states, key)
	c := m.cells.EditAt(k.at, whole)
	if c == nil {
		if err := m.roomForKey(p); err != nil {
			return strategy.Decision{}, err
		}
		c = m.cells.PutAt(k.at, whole, &cell{p.worn.Clone(), p.states}, 0)
		p.Counters.states++
	}
	p.rate.Consume(&c.State, now, strategy.Cost(int64(cost)))
	m.cells.NoteExpiry(k.at, clock.Millis(c.Expires()))
	p.Counters.spent(cost, 0)
	d = p.rate.Peek(&c.State, now)
	d.Allowed, d.RetryAfter = false, max(1, d.RetryAfter)
	return d, nil
}

func (m *Machine) stateOf(p *policyState, key string) *strategy.State {
	if c := m.cells.Get(keyOf(p.states, key)); c != nil {
		return &c.State
	}
	return &p.worn
}
