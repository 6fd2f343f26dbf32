package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy"
)

// Policies that do not count on ledgers have a state for each key, in the table of one
// engine, and all of them have one id, policyState.statesID. When the policy is deleted or
// counts in another way, they are of no use any more. The policy gets a new id, and the
// records with the old one are orphans until the sweep removes them.

// A stateRule says which policies have the states of their keys in an engine.
type stateRule struct {
	has func(*policy.Policy) bool
	// compatible reports whether the states are still valid after a change of the
	// policy. The policy has its states in this engine before and after the
	// change.
	compatible func(before, after *policy.Policy) bool
}

// keyStateTable completes an engine whose records are the states of keys. expires
// returns the instant from which a state has no effect any more.
func keyStateTable[V any](e tableSpec[V], rule stateRule, expires func(*V) clock.Millis) tableSpec[V] {
	e.states = &rule
	e.tally = func(c *counters, _ *V) { c.states++ }
	e.expiresAt = func(m *Machine, v *V) clock.Millis {
		if len(m.orphans) > 0 && m.orphans[e.owner(v)] > 0 {
			return 0
		}
		return expires(v)
	}
	gone := e.onRemove
	e.onRemove = func(m *Machine, v *V) {
		if gone != nil {
			gone(m, v)
		}
		m.forgetState(e.owner(v))
	}
	valid := e.validate
	e.validate = func(m *Machine, key string, v *V) error {
		if err := m.checkState(key, e.owner(v), &rule); err != nil {
			return fmt.Errorf("%s %w", e.name, err)
		}
		return valid(m, key, v)
	}
	return e
}

// stateRuleOf returns the rule of the engine that has the states of a policy's keys, nil
// if they have none.
func (m *Machine) stateRuleOf(p *policy.Policy) *stateRule {
	for _, t := range m.tables {
		if rule := t.tableHooks().states; rule != nil && rule.has(p) {
			return rule
		}
	}
	return nil
}

// updateKeyStates follows a change of a policy.
func (m *Machine) updateKeyStates(p *policyState, before *policy.Policy) {
	rule := m.stateRuleOf(&p.Policy)
	if p.deleted || rule != m.stateRuleOf(before) || rule != nil && !rule.compatible(before, &p.Policy) {
		m.dropStates(p)
	}
	if p.statesID == 0 && !p.deleted && rule != nil {
		p.statesID = m.newID(p.Name)
	}
}

// dropStates forgets the states of a policy. Their records are swept.
func (m *Machine) dropStates(p *policyState) {
	if p.statesID == 0 {
		return
	}
	delete(m.names, p.statesID)
	if p.Counters.states > 0 {
		m.orphans[p.statesID] = int(p.Counters.states)
		for _, t := range m.tables {
			if t.tableHooks().states != nil {
				t.resetExpiry(&m.state)
			}
		}
	}
	p.statesID, p.Counters.states = 0, 0
}

// forgetState counts a record less, of a policy or of none.
func (m *Machine) forgetState(id uint32) {
	if name, owned := m.names[id]; owned {
		m.policies.Edit([]byte(name)).Counters.states--
		return
	}
	m.orphans[id]--
	if m.orphans[id] <= 0 {
		delete(m.orphans, id)
	}
}

// idKey reads a key and the id in front of it, which is a part of the key.
func (l *loader) idKey(r *reader) (key []byte, id uint32) {
	key = r.bytes(4 + MaxKeyLen)
	if r.err == nil && len(key) < 4 {
		r.fail("a key without an id")
	}
	if r.err != nil {
		return nil, 0
	}
	return key, binary.BigEndian.Uint32(key)
}

// checkState checks an id, and that it is the one in the key. States whose policy
// is gone are good until they are swept.
func (m *Machine) checkState(key string, id uint32, rule *stateRule) error {
	switch {
	case len(key) < 4 || string(m.tableKey(id, []byte(key[4:]))) != key:
		return fmt.Errorf("%q of id %d lies under another key", key, id)
	case id == 0 || id >= m.nextPolicy:
		return fmt.Errorf("%q: id %d was never handed out", key[4:], id)
	}
	switch p := m.owner(id); {
	case p == nil:
	case p.statesID != id:
		return fmt.Errorf("%q: id %d is not that of the states of policy %q", key[4:], id, p.Name)
	case !rule.has(&p.Policy):
		return fmt.Errorf("%q of policy %q, whose keys have none", key[4:], p.Name)
	}
	return nil
}

// checkOrphans checks how many states without a policy are counted, given the sums of all
// ids.
func (m *Machine) checkOrphans(sums map[uint32]*counters) error {
	var errs []error
	ids := 0
	for id, s := range sums { // any order: it is an error for each
		if m.names[id] != "" {
			continue
		}
		ids++
		if int64(m.orphans[id]) != s.states {
			errs = append(errs, fmt.Errorf("%d states of id %d without a policy are counted as %d", s.states, id, m.orphans[id]))
		}
	}
	if ids != len(m.orphans) {
		errs = append(errs, fmt.Errorf("states without a policy have %d ids, %d are counted", ids, len(m.orphans)))
	}
	return errors.Join(errs...)
}

// tableKey builds the key of a budget in the scratch buffer.
func (m *Machine) tableKey(policyID uint32, key []byte) []byte {
	setTableKey(&m.keyBuf, policyID, key)
	return m.keyBuf
}

// setTableKey builds the key of a budget in a buffer.
func setTableKey(b *[]byte, policyID uint32, key []byte) {
	if cap(*b) < 4+len(key) {
		*b = make([]byte, 4+2*len(key))
	}
	*b = (*b)[:4+len(key)]
	binary.BigEndian.PutUint32(*b, policyID)
	copy((*b)[4:], key)
}

// newTableKey builds a key without the scratch buffer.
func newTableKey(id uint32, key string) []byte {
	return append(binary.BigEndian.AppendUint32(make([]byte, 0, 4+len(key)), id), key...)
}

// countKeyRecords returns how many keys of policies have a record.
func (m *Machine) countKeyRecords() (n int) {
	for _, t := range m.keyedTables {
		n += t.Len()
	}
	return n
}

// checkKeyCapacity returns an error that names the bound if the policy cannot have
// one more key.
func (m *Machine) checkKeyCapacity(p *policyState) error {
	m.newKeys++
	return m.checkKeyCapacityAfter(p, 0, 0)
}

// checkKeyCapacityAfter is checkKeyCapacity after other new keys: own of this policy, and all of any.
func (m *Machine) checkKeyCapacityAfter(p *policyState, own, all int) error {
	keys := p.Counters.keys + p.Counters.states
	switch {
	case p.Pool != "":
		keys = m.tokens.poolKeys(p)
	case p.Kind == policy.Fair || p.Kind == policy.Meter:
		keys = p.Counters.states // tenants or meters, some of which have a ledger besides
	}
	keys += int64(own)
	if keys >= int64(p.MaxKeys) {
		return fmt.Errorf("key: policy %q has %d keys in use, the maximum (maxKeys): %w", p.Name, keys, ErrExhausted)
	}
	return m.checkMaxBudgets(m.countKeyRecords() + all)
}

// checkRecordCapacity returns an error if the cluster cannot have one more key of any policy.
func (m *Machine) checkRecordCapacity() error { return m.checkMaxBudgets(m.countKeyRecords()) }

func (m *Machine) checkMaxBudgets(n int) error {
	if n >= m.settings.MaxBudgets {
		return fmt.Errorf("key: the cluster holds %d budgets, the maximum: %w", n, ErrExhausted)
	}
	return nil
}
