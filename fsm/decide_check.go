package fsm

import (
	"encoding/binary"
	"fmt"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// Check spends Cost on each of the Keys, in their order and all at one instant.
// Each key has a decision of its own: one that is denied spends nothing, and
// the others may still be allowed. A key that is listed twice is charged twice.
//
// It is for policies with a strategy, except those with a guard.
type Check struct {
	Policy string
	Keys   []string // at most MaxCheckKeys; each may be ""
	Cost   int64    // in [1, strategy.MaxCost]
}

func (*Check) kind() Kind { return KindCheck }

// Validate reports the first field that is out of range.
func (c *Check) Validate() error {
	if err := checkPolicyName(c.Policy); err != nil {
		return err
	}
	if len(c.Keys) > MaxCheckKeys {
		return fieldError("keys", fmt.Sprintf("%d of them", len(c.Keys)), "at most %d", MaxCheckKeys)
	}
	for i, k := range c.Keys {
		if err := checkKey(fmt.Sprintf("keys[%d]", i), k); err != nil {
			return err
		}
	}
	return checkAmount("cost", c.Cost)
}

var checkCommand = allowIdempotent(commandSpec{
	kind: KindCheck,
	read: func(r *reader) Command {
		v := r.checkHead()
		c := &Check{Policy: string(v.policy), Cost: v.cost}
		for n := v.keys; n > 0 && r.err == nil; n-- {
			c.Keys = append(c.Keys, string(r.key()))
		}
		return c
	},
	skip: func(r *reader) {
		for n := r.checkHead().keys; n > 0 && r.err == nil; n-- {
			r.key()
		}
	},
	run: (*Machine).runCheck, expect: (*Machine).expectCheck,
})

func (c *Check) append(b []byte) []byte {
	b = appendString(b, c.Policy)
	b = binary.AppendUvarint(b, uint64(c.Cost))
	return appendStrings(b, c.Keys)
}

// A checkView is a Check whose strings lie in the entry. Its keys follow.
type checkView struct {
	policy []byte
	cost   int64
	keys   int
}

func (r *reader) checkHead() checkView {
	return checkView{policy: r.bytes(policy.MaxNameLen), cost: r.amount(), keys: int(r.count(MaxCheckKeys))}
}

// A locatedKey is a key to charge, and the place of its record.
type locatedKey struct {
	key []byte // in the entry
	at  cow.Location
}

// runCheck charges the keys of a Check. It reads all of them, also if the policy
// refuses, since the next command follows them.
func (m *Machine) runCheck(r *reader, res *Result) error {
	c := r.checkHead()
	if r.err != nil {
		return r.err
	}
	p, err := m.policyFor(c.policy, policy.Check)
	if err == nil && p.inherited {
		*res, err = m.regions.runCheck(p, c, r)
		return err
	}
	var discarded strategy.Decision
	res.Err = err
	if m.wantResults && err == nil {
		res.Decisions = m.allocDecisions(c.keys)
	}
	for done := 0; done < c.keys; {
		keys := m.scratch.keys[:min(c.keys-done, len(m.scratch.keys))]
		for i := range keys {
			keys[i].key = r.key()
		}
		if r.err != nil {
			return r.err
		}
		if err == nil {
			m.locateKeys(p, keys)
			for i := range keys {
				d := &discarded
				if m.wantResults {
					d = &res.Decisions[done+i]
				}
				if err := m.charge(p, &keys[i], c.cost, d); err != nil && m.wantResults {
					res.setDecision(done+i, *d, err)
				}
			}
		}
		done += len(keys)
	}
	return nil
}

// A finder is a table, whatever its values are.
type finder interface {
	Locate(key []byte) cow.Location
	Expect(cow.Location)
	Prefetch()
}

// finderOf returns the table with the records of a policy that has a strategy, and their id.
func (m *Machine) finderOf(p *policyState) (finder, uint32) {
	switch {
	case p.hasLedgers:
		return m.ledgers.finder(), p.id
	case p.Kind == policy.Fair:
		return m.fair.finder(), p.statesID
	}
	return m.rates.finder(), p.statesID
}

// locateKey returns the place of the record of a key.
func (m *Machine) locateKey(p *policyState, key []byte) cow.Location {
	t, id := m.finderOf(p)
	return t.Locate(m.tableKey(id, key))
}

// locateKeys looks up where the keys of a policy belong, and prefetches their records.
func (m *Machine) locateKeys(p *policyState, keys []locatedKey) {
	t, id := m.finderOf(p)
	for i := range keys {
		keys[i].at = t.Locate(m.tableKey(id, keys[i].key))
		if len(keys) > 1 {
			t.Expect(keys[i].at)
		}
	}
	t.Prefetch()
}

// expectCheck implements command.expect. With several keys Machine.locateKeys reads ahead.
func (m *Machine) expectCheck(r *reader) bool {
	c := r.checkHead()
	p := m.policies.Edit(c.policy)
	if p == nil || c.keys != 1 {
		return false
	}
	t, id := m.finderOf(p)
	t.Expect(t.Locate(m.tableKey(id, r.key())))
	return true
}

// charge spends a cost on a key of a policy that has a strategy, or denies it, and stores that in d.
// An error means that there is no room for the key: nothing was spent.
func (m *Machine) charge(p *policyState, k *locatedKey, cost int64, d *strategy.Decision) (err error) {
	switch {
	case p.hasLedgers:
		err = m.ledgers.charge(p, k, escrow.Credits(cost), d)
	case p.Kind == policy.Fair:
		*d, err = m.fair.charge(p, k, escrow.Credits(cost), false)
	default:
		err = m.rates.charge(p, k, cost, d)
	}
	if err == nil && !d.Allowed {
		p.Counters.refused++
	}
	return err
}

// allocDecisions returns memory for n decisions.
func (m *Machine) allocDecisions(n int) []strategy.Decision {
	return allocFromSlab(&m.scratch.decisionSlab, n, 64)
}

// allocFromSlab returns memory for n values. It cuts them off a piece for at least so many, to allocate less often.
func allocFromSlab[T any](slab *[]T, n, minSlab int) []T {
	if n > len(*slab) {
		*slab = make([]T, max(n, minSlab))
	}
	d := (*slab)[:n:n]
	*slab = (*slab)[n:]
	return d
}
