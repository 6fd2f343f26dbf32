package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"
	"iter"
	"maps"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/mutant"
	"github.com/tkcoord/tkcoord/policy"
)

// A poolMeter counts the tokens of one key for all policies that name the same pool and have
// windows of the same length. It belongs to no single policy, so it keeps its count when a policy
// is deleted and recreated.
type poolMeter struct {
	escrow.Meter
	pool *pool
}

// A pool records how many keys have a meter in one token pool. It is derived from the poolMeters
// table, and exists only while it has meters.
type pool struct {
	// id encodes the pool's window length and name, and is the prefix of the table keys of its
	// meters; see poolID.
	id   string
	keys int
}

var poolTable = tableSpec[poolMeter]{
	name: "shared meter", record: recordPool, shards: budgetShards,
	table: func(s *state) **cow.Table[poolMeter] { return &s.tokens.poolMeters },
	append: func(b []byte, key string, x *poolMeter) []byte {
		b = appendString(b, key)
		return appendMeter(b, &x.Meter)
	},
	read: func(l *loader, r *reader) ([]byte, *poolMeter) {
		key := r.bytes(poolHeaderLen + policy.MaxNameLen + MaxKeyLen)
		x := &poolMeter{Meter: r.meter()}
		id, ok := poolIDOf(key)
		if !ok {
			r.fail("a shared meter without a pool")
			return nil, nil
		}
		x.pool = l.m.tokens.poolOf(id)
		x.pool.keys++
		return key, x
	},
	validate: func(_ *Machine, key string, x *poolMeter) error {
		if id, ok := poolIDOf([]byte(key)); !ok || string(id) != x.pool.id || x.Leased < 0 || x.Leased > x.Served {
			return fmt.Errorf("shared meter %q of pool %q has served %d, of which %d are leased", key, x.pool.id, x.Served, x.Leased)
		}
		return nil
	},
	expiresAt:   func(_ *Machine, x *poolMeter) clock.Millis { return x.End },
	onRemove:    func(m *Machine, x *poolMeter) { m.tokens.removeFromPool(x) },
	onClockStep: func(x *poolMeter, before, now clock.Millis) { extendLeasedWindow(&x.Meter, before, now) },
	image:       images[poolMeter](func(img *Image) []PoolImage { return img.Pools }),
	hooks: hooks{
		keyed: true,
		rebuild: func(m *Machine) {
			m.tokens.members = nil
			m.tokens.resetEmptyPools()
		},
		check: func(m *Machine) error { return m.tokens.checkPools() },
	},
}

// poolHeaderLen is the number of bytes before the pool name in a table key: 8 for the window length
// in ms, and 2 for the length of the name.
const poolHeaderLen = 8 + 2

// poolID appends the id of a pool to b. The id is the prefix of the table keys of all the pool's
// meters. It includes the window length, so policies with different window lengths never share
// meters.
func poolID(b []byte, name string, period clock.Millis) []byte {
	b = binary.BigEndian.AppendUint64(b, uint64(period))
	b = binary.BigEndian.AppendUint16(b, uint16(len(name)))
	return append(b, name...)
}

// poolPeriod returns the number that stands for the length of the policy's windows in the id of a
// pool: the length in ms, or a number above escrow.MaxPeriod for a calendar unit. It does not
// depend on the time zone, so a pool keeps its counts when its policies move to another zone.
func (p *policyState) poolPeriod() clock.Millis {
	if c := &p.Cadence; c.Kind != escrow.Fixed {
		return escrow.MaxPeriod + 7*clock.Millis(c.Kind) + clock.Millis(c.WeekStart)
	}
	return p.Cadence.Period
}

// checkPoolZones returns an error if, after the change, two policies would share meters although they have
// different time zones. Each of them would open windows that end at its own midnight.
func (e *tokenEngine) checkPoolZones(c Policies) error {
	first, changed := make(map[poolKey]*policy.Policy), make(map[string]bool)
	var members []*policy.Policy
	for i := range c.Put {
		p := &c.Put[i]
		changed[p.Name] = true
		if p.Pool != "" && p.Cadence.Kind != escrow.Fixed {
			members = append(members, p)
		}
	}
	if len(members) == 0 {
		return nil
	}
	for _, name := range c.Delete {
		changed[name] = true
	}
	for name, p := range e.m.policies.Sorted() {
		if p.Pool != "" && !p.deleted && !changed[name] {
			first[poolKey{p.Pool, p.Cadence.Unit()}] = &p.Policy
		}
	}
	for _, p := range members {
		k := poolKey{p.Pool, p.Cadence.Unit()}
		if other := first[k]; other != nil && other.Cadence != p.Cadence {
			const want = "the time zone and zone rules of policy %q, with which it shares the budget %q: change both together"
			return fieldError("put", p.Name, want, other.Name, p.Pool)
		}
		first[k] = p
	}
	return nil
}

// joinPool gives a policy that has joined a pool with calendar windows the same windows as the pool's other
// policies, which may be moving to a new time zone.
func (e *tokenEngine) joinPool(p *policyState) {
	e.cacheMembers()
	for other := range e.otherMembers(p, p.Pool) {
		p.handover = other.handover.Change(other.Cadence, p.Cadence, e.m.now)
		return
	}
}

// otherMembers yields the policies other than p that belong to the named pool and have windows of
// p's length, sorted by name. It may run concurrently with itself.
func (e *tokenEngine) otherMembers(p *policyState, pool string) iter.Seq[*policyState] {
	return func(yield func(*policyState) bool) {
		members := e.members
		if members == nil && pool != "" {
			members = e.listMembers()
		}
		for _, name := range members[pool] {
			if other := e.m.policies.Get([]byte(name)); name != p.Name && other.poolPeriod() == p.poolPeriod() && !yield(other) {
				return
			}
		}
	}
}

// cacheMembers makes later calls of otherMembers fast.
func (e *tokenEngine) cacheMembers() {
	if e.members == nil {
		e.members = e.listMembers()
	}
}

// updateMembers updates the cached members after p was added, changed or deleted. before is its
// earlier pool.
func (e *tokenEngine) updateMembers(p *policyState, before string) {
	if e.members == nil {
		return
	}
	if i, found := slices.BinarySearch(e.members[before], p.Name); found {
		e.members[before] = slices.Delete(e.members[before], i, i+1)
	}
	if len(e.members[before]) == 0 {
		delete(e.members, before)
	}
	if i, found := slices.BinarySearch(e.members[p.Pool], p.Name); !found && p.Pool != "" && !p.deleted {
		e.members[p.Pool] = slices.Insert(e.members[p.Pool], i, p.Name)
	}
}

// listMembers returns the sorted names of the token budgets of each pool.
func (e *tokenEngine) listMembers() map[string][]string {
	members := make(map[string][]string)
	for name, p := range e.m.policies.Sorted() {
		if p.Pool != "" && !p.deleted {
			members[p.Pool] = append(members[p.Pool], name)
		}
	}
	for _, names := range members { // any order: each list is sorted separately
		slices.Sort(names)
	}
	return members
}

// poolIDOf returns the pool id with which a table key begins. ok is false if the key is too short.
func poolIDOf(key []byte) (id []byte, ok bool) {
	if len(key) < poolHeaderLen {
		return nil, false
	}
	n := poolHeaderLen + int(binary.BigEndian.Uint16(key[poolHeaderLen-2:]))
	if len(key) < n {
		return nil, false
	}
	return key[:n], true
}

// poolOf returns the pool with the given id, and creates it if necessary.
func (e *tokenEngine) poolOf(id []byte) *pool {
	p := e.pools[string(id)]
	if p == nil {
		p = &pool{id: string(id)}
		e.pools[p.id] = p
	}
	return p
}

// removeFromPool decrements the number of keys in a pool after its meter x was deleted, and drops
// the pool if no meters remain.
func (e *tokenEngine) removeFromPool(x *poolMeter) {
	x.pool.keys--
	if x.pool.keys == 0 {
		delete(e.pools, x.pool.id)
	}
}

// resetEmptyPools forgets all pools after a recovery has dropped their meters.
func (e *tokenEngine) resetEmptyPools() {
	if e.poolMeters.Len() == 0 {
		clear(e.pools)
	}
}

// poolKeys returns the number of keys that have a meter in the policy's pool.
func (e *tokenEngine) poolKeys(p *policyState) int64 {
	if x := e.pools[string(poolID(nil, p.Pool, p.poolPeriod()))]; x != nil {
		return int64(x.keys)
	}
	return 0
}

// editPoolMeter returns the meter of a key in the named pool for writing. It creates the meter if
// necessary, and resets it if its window has ended. It fails only if there is no capacity for
// another key.
func (e *tokenEngine) editPoolMeter(k *meteredKey, name string) (*escrow.Meter, error) {
	e.cacheMembers()
	p, key := k.policy, k.key
	e.key = poolID(e.key[:0], name, p.poolPeriod())
	id := len(e.key)
	e.key = append(e.key, key...)
	at := e.poolMeters.Locate(e.key)
	x := e.poolMeters.EditAt(at, e.key)
	switch {
	case x == nil:
		if err := e.m.checkKeyCapacity(p, key); err != nil {
			return nil, err
		}
		in, initial := e.poolOf(e.key[:id]), e.meterOfNewKey(k, name)
		in.keys++
		x = e.poolMeters.PutAt(at, e.key, &poolMeter{initial, in}, initial.End)
	case k.now >= x.End:
		x.Meter = k.emptyMeter()
	}
	return &x.Meter, nil
}

// A pastPool is the pool that a policy has left during the current window. The policy's tokens also
// count in that pool until the window ends. Otherwise moving a policy to another pool would give it
// a fresh budget.
type pastPool struct {
	name string
	// period is the policyState.poolPeriod of the pool.
	period clock.Millis
	// end is when the window ends in which the policy left the pool, on the cluster clock.
	end clock.Millis
}

// previousPool returns the name of the pool to which the policy used to belong. ok is true if the
// policy's tokens must still be counted in that pool as well as in its present meter.
func (p *policyState) previousPool(now clock.Millis) (name string, ok bool) {
	return p.past.name, now < p.past.end && p.past.name != p.Pool && p.past.period == p.poolPeriod()
}

// applyPolicy records the previous pool of a policy that was moved to another pool or deleted.
// After several changes within one window, it keeps the pool in which the policy began the window,
// because only that pool has counted all of the policy's tokens. The record of a deleted policy is
// kept until that window ends, in case the policy is recreated.
func (e *tokenEngine) applyPolicy(p *policyState, before *policy.Policy) {
	e.updateMembers(p, before.Pool)
	if p.deleted && mutant.Active(mutant.PoolDropped) {
		e.poolMeters.EditAll(func(x *poolMeter) {
			if x.pool.id == string(poolID(nil, p.Pool, p.poolPeriod())) {
				x.Served, x.Forgiven = x.Leased, 0
			}
		})
	}
	if p.Pool != "" && !p.deleted && p.Cadence.Kind != escrow.Fixed && revokesWindows(before, &p.Policy) {
		e.joinPool(p)
	}
	left := p.deleted || before.Pool != p.Pool && before.Cadence.Unit() == p.Cadence.Unit()
	if left && before.Pool != "" && (e.m.now >= p.past.end || p.past.period != p.poolPeriod()) {
		p.past = pastPool{before.Pool, p.poolPeriod(), p.windowAt(0, e.m.now).End}
	}
}

// checkPools checks that the keys field of each pool equals the number of its meters, and that
// the cached members are current.
func (e *tokenEngine) checkPools() error {
	keys := map[*pool]int{}
	for _, x := range e.poolMeters.Sorted() {
		keys[x.pool]++
	}
	var errs []error
	for id, p := range e.pools { // any order: every mismatch is reported
		if p.keys != keys[p] || p.keys == 0 || p.id != id {
			errs = append(errs, fmt.Errorf("pool %q has %d meters, counted as %d", id, keys[p], p.keys))
		}
	}
	if e.members != nil && !maps.EqualFunc(e.members, e.listMembers(), slices.Equal) {
		errs = append(errs, fmt.Errorf("the cached members of the pools are %v, want %v", e.members, e.listMembers()))
	}
	if len(keys) != len(e.pools) {
		errs = append(errs, fmt.Errorf("%d pools are counted as %d", len(keys), len(e.pools)))
	}
	return errors.Join(errs...)
}

// sharesPool reports whether the tokens of two policies count in a common pool at now, which may be
// the previous pool of either.
func (p *policyState) sharesPool(other *policyState, now clock.Millis) bool {
	if p.Kind != policy.Meter || other.Kind != policy.Meter || p.poolPeriod() != other.poolPeriod() {
		return false
	}
	own, others := meteredKey{policy: p, now: now}, meteredKey{policy: other, now: now}
	for pool := range own.pools {
		if pool != "" && slices.Contains(slices.Collect(others.pools), pool) {
			return true
		}
	}
	return false
}
