package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy"
)

// Some policies keep a state record for each key, in the table of one engine: a rate state or a
// tenant's account. The table keys of all those
// records begin with the same ID, policyState.statesID. When the policy is deleted or changes
// incompatibly, the records become useless. They are not deleted at once: the policy drops the ID,
// and the records remain as orphans until the sweep removes them.
//
// Key records and penalties are stored under policyState.recordsID, which the policy keeps. Each of them is stamped
// with the policy version at its creation, and a policy drops them all by raising the version from which
// they are valid.

// A versionStamp is the policy version at which a record was created.
type versionStamp uint32

// currentVersion returns the stamp for a record that is created now.
func (m *Machine) currentVersion() versionStamp { return versionStamp(m.policyVersion) }

// nextVersion returns a stamp that is higher than that of any record, and not higher than that of the records
// that are created after the present change of policies.
func (m *Machine) nextVersion() versionStamp { return m.currentVersion() + 1 }

func (r *reader) versionStamp() versionStamp { return versionStamp(r.count(math.MaxUint32)) }

// deletedRecordsTTL is for how many ms a deleted policy keeps its key records and penalties. A policy that is
// added under its name in that time gets them.
const deletedRecordsTTL clock.Millis = 24 * 60 * 60 * 1000

// A stateRule says which policies keep their per-key state in a given table.
type stateRule struct {
	// has reports whether a policy keeps its per-key state in the table.
	has func(*policy.Policy) bool
	// compatible reports whether the per-key state remains valid after a policy change. It is
	// called only if has returns true for both before and after.
	compatible func(before, after *policy.Policy) bool
}

// keyStateTable completes the spec of a table whose records are per-key states, by adding the
// counting of records and the handling of orphans. expires returns the time on the cluster clock
// from which a record no longer has any effect.
func keyStateTable[V any](e tableSpec[V], rule stateRule, expires func(*V) clock.Millis) tableSpec[V] {
	e.states, e.expiresWithPolicy = &rule, true
	e.tally = func(c *counters, _ *V) { c.states++ }
	e.expiresAt = func(m *Machine, v *V) clock.Millis {
		if len(m.orphans) > 0 && m.orphans[e.owner(v)] > 0 {
			return 0
		}
		return expires(v)
	}
	onRemove := e.onRemove
	e.onRemove = func(m *Machine, v *V) {
		if onRemove != nil {
			onRemove(m, v)
		}
		m.forgetState(e.owner(v))
	}
	validate := e.validate
	e.validate = func(m *Machine, key string, v *V) error {
		if err := m.checkState(key, e.owner(v), &rule); err != nil {
			return fmt.Errorf("%s %w", e.name, err)
		}
		return validate(m, key, v)
	}
	return e
}

// stateRuleOf returns the rule of the table that holds a policy's per-key state, or nil if the
// policy has no such state.
func (m *Machine) stateRuleOf(p *policy.Policy) *stateRule {
	for _, t := range m.tables {
		if rule := t.tableHooks().states; rule != nil && rule.has(p) {
			return rule
		}
	}
	return nil
}

// updateKeyStates drops a policy's per-key state if a change has invalidated it, and assigns a new
// statesID if the policy needs one.
func (m *Machine) updateKeyStates(p *policyState, before *policy.Policy) {
	rule := m.stateRuleOf(&p.Policy)
	switch {
	case p.deleted, rule != m.stateRuleOf(before), rule != nil && !rule.compatible(before, &p.Policy):
		m.dropStates(p)
	}
	if p.statesID == 0 && !p.deleted && rule != nil {
		p.statesID = m.newID(p.Name)
	}
}

// dropStates turns a policy's per-key state records into orphans, which the sweep removes later,
// and drops the sketch that complements them.
func (m *Machine) dropStates(p *policyState) {
	if p.statesID == 0 {
		return
	}
	m.sketches.drop(p.statesID)
	m.rates.orphanPending(p)
	delete(m.names, p.statesID)
	if p.Counters.states > 0 {
		m.orphans[p.statesID] = int(p.Counters.states)
	}
	p.statesID, p.Counters.states = 0, 0
}

// isOrphaned reports whether the policy that owned an ID has dropped it.
func (m *Machine) isOrphaned(id uint32) bool { return m.names[id] == "" }

// reconsiderExpiries makes the sweep look at all records again, because a change of policies may have made
// some of them expire earlier. Its cost depends only on the number of shards.
func (m *Machine) reconsiderExpiries() {
	for _, t := range m.tables {
		if t.len(&m.state) > 0 && t.tableHooks().expiresWithPolicy {
			t.resetExpiry(&m.state)
		}
	}
}

// ensureRecordsID returns the policy's recordsID, and assigns one if the policy has none yet.
func (m *Machine) ensureRecordsID(p *policyState) uint32 {
	if p.recordsID == 0 {
		p.recordsID = m.newID(p.Name)
	}
	return p.recordsID
}

// updateKeyRecords drops the key records and the penalties for which a policy that was added, changed or
// deleted has no more use.
func (m *Machine) updateKeyRecords(p *policyState) {
	haveExpired := false
	if !p.deleted && p.recordsKeptUntil != 0 {
		haveExpired, p.recordsKeptUntil = m.now >= p.recordsKeptUntil, 0
	}
	if haveExpired || !p.CountsKeys() || p.inherited {
		m.keys.dropAll(p)
	}
	if haveExpired || p.BlockFor == 0 {
		m.penalties.dropAll(p)
	}
}

// recordExpiry returns when a key record or a penalty of the policy is removed, given its own end. Both
// times are on the cluster clock.
func (p *policyState) recordExpiry(end clock.Millis) clock.Millis {
	if p.deleted {
		return min(end, p.recordsKeptUntil)
	}
	return end
}

// forgetState decrements the count of state records with the given ID, in the policy that owns the
// ID or in m.orphans.
func (m *Machine) forgetState(id uint32) {
	if name, owned := m.names[id]; owned {
		m.editPolicy([]byte(name)).Counters.states--
		return
	}
	m.orphans[id]--
	if m.orphans[id] <= 0 {
		delete(m.orphans, id)
	}
}

// idKey reads a table key. It returns the whole key, and the ID in the key's first four bytes.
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

// checkState checks that a state record's ID matches its table key and the policy that owns the ID.
// Orphaned records are valid until the sweep removes them.
func (m *Machine) checkState(key string, id uint32, rule *stateRule) error {
	switch {
	case len(key) < 4 || string(m.tableKey(id, []byte(key[4:]))) != key:
		return fmt.Errorf("%q of id %d is stored under another key", key, id)
	case id == 0 || id >= m.nextPolicy:
		return fmt.Errorf("%q: id %d was never assigned", key[4:], id)
	}
	switch p := m.owner(id); {
	case p == nil:
	case p.statesID != id:
		return fmt.Errorf("%q: id %d is not that of the states of policy %q", key[4:], id, p.Name)
	case !rule.has(&p.Policy):
		return fmt.Errorf("%q belongs to policy %q, which keeps no records of this kind", key[4:], p.Name)
	}
	return nil
}

// checkOrphans checks m.orphans against sums, the record counts that were recomputed for each ID.
func (m *Machine) checkOrphans(sums map[uint32]*counters) error {
	var errs []error
	ids := 0
	for id, s := range sums { // any order: it affects only the order of the errors
		if m.names[id] != "" || s.states == 0 { // Orphaned budgets are not counted.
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

// tableKey returns the table key for one key of a policy: the 4-byte ID followed by the key. The
// result is valid until the next call.
func (m *Machine) tableKey(policyID uint32, key []byte) []byte {
	setTableKey(&m.keyBuf, policyID, key)
	return m.keyBuf
}

// setTableKey is like Machine.tableKey, but builds the table key in *b.
func setTableKey(b *[]byte, policyID uint32, key []byte) {
	if cap(*b) < 4+len(key) {
		*b = make([]byte, 4+2*len(key))
	}
	*b = (*b)[:4+len(key)]
	binary.BigEndian.PutUint32(*b, policyID)
	copy((*b)[4:], key)
}

// newTableKey is like Machine.tableKey, but allocates the result, so it is safe for concurrent use.
func newTableKey[K string | []byte](id uint32, key K) []byte {
	return appendTableKey(make([]byte, 0, 4+len(key)), id, key)
}

// appendTableKey is like Machine.tableKey, but appends the table key to b.
func appendTableKey[K string | []byte](b []byte, id uint32, key K) []byte {
	return append(binary.BigEndian.AppendUint32(b, id), key...)
}

// countKeyStates returns the number of records, such as budgets and rate states, that hold the count of a key.
func (m *Machine) countKeyStates() (n int) {
	for _, t := range m.keyedTables {
		n += t.Len()
	}
	return n
}

// checkKeyCapacity returns an error that wraps ErrExhausted if one more key would exceed the
// policy's maxKeys or its part of the maximum state size. Some keys always have room; see isExemptFromMaxKeys.
// checkKeyCapacity also counts the attempt in m.newKeys.
func (m *Machine) checkKeyCapacity(p *policyState, key []byte) error {
	m.newKeys++
	return m.checkKeyCapacityAfter(p, key, 0)
}

// checkKeyCapacityAfter is like checkKeyCapacity, but assumes that p first gets the given number of other keys. It does not
// change m.newKeys.
func (m *Machine) checkKeyCapacityAfter(p *policyState, key []byte, added int) error {
	if m.isExemptFromMaxKeys(p, key) {
		return nil
	}
	keys := m.countKeys(p) + int64(added)
	if keys >= int64(p.KeyBound()) {
		return fmt.Errorf("key: policy %q has %d keys in use, the maximum (maxKeys): %w", p.Name, keys, ErrExhausted)
	}
	return m.bounds.checkRoomForCounts(p, key, 1+added)
}

// hasRoomAfter reports whether checkKeyCapacityAfter would succeed. It may run concurrently with itself.
func (m *Machine) hasRoomAfter(p *policyState, key []byte, added int) bool {
	hasRoom := m.countKeys(p)+int64(added) < int64(p.KeyBound()) && m.bounds.hasRoomForCounts(p, key, 1+added)
	return hasRoom || m.isExemptFromMaxKeys(p, key)
}

// isExemptFromMaxKeys reports whether a key always has room for its count under p, so that free keys cannot lock out one that pays.
// That holds for a key with a record, and for one with top-ups in the balance that its policy is or draws on.
func (m *Machine) isExemptFromMaxKeys(p *policyState, key []byte) bool {
	if m.keys.guaranteesRoom(p, key, m.now) {
		return true
	}
	balance := m.recordOwnerOf(p)
	if balance != nil && balance.Then != "" {
		balance = m.lookUpPolicy([]byte(balance.Then))
	}
	if !balance.isLive() || !balance.IsBalance() {
		return false
	}
	b := m.ledgers.budgetOf(balance, key)
	return b != nil && b.adjustments().ToppedUp > 0
}

// countKeys returns the number of keys that count against the policy's maxKeys.
func (m *Machine) countKeys(p *policyState) int64 {
	if p.Kind == policy.FairShare { // A tenant that also has a ledger must not count twice.
		return p.Counters.states
	}
	return m.countOwnerOf(p).Counters.keys + p.Counters.states + int64(p.statelessKeys)
}
