package fsm

import (
	"cmp"
	"errors"
	"fmt"
	"iter"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// Policies with the same counter and period form a pool, which has one count: they have the same policyState.id, and so the same
// budgets and the same sketch. Each of them compares that count with its own limit. The count lasts while any
// of them exists.
//
// One member, the owner, holds the ID and the sums over the budgets. That is the policy that has the pool's
// name if there is one, because only that policy is leased. The fields that determine the windows are equal in
// all members. A policy that is alone with a counter of its own name needs none of this, and has no members.

// A poolKey identifies the count that several policies share.
type poolKey policy.CountID

// poolOf returns the pool of a policy. The result is zero if p is nil or cannot share its count.
func poolOf(p *policy.Policy) poolKey {
	if p == nil {
		return poolKey{}
	}
	return poolKey(p.CountID())
}

// isShared reports whether a pool with the given members has one other than the policy that has the pool's name.
func (k poolKey) isShared(members []string) bool {
	return slices.ContainsFunc(members, func(name string) bool { return name != k.Counter })
}

// involvesCounters reports whether a policy names a counter, before or after c. Otherwise no pool is shared.
func (s *state) involvesCounters(c Policies) bool {
	for _, p := range cow.All(s.policies) { // any order: the result does not depend on it
		if p.Counter != "" {
			return true
		}
	}
	return slices.ContainsFunc(c.Put, func(q policy.Policy) bool { return q.Counter != "" })
}

// pool returns the pool in which the policy counts in this cluster, or zero.
func (p *policyState) pool() poolKey {
	if p.deleted || p.inherited {
		return poolKey{}
	}
	return poolOf(&p.Policy)
}

// countOwnerName returns the name of the policy that owns the count of p.
func (p *policyState) countOwnerName() string { return cmp.Or(p.countOwner, p.Name) }

// countOwnerOf returns the policy that owns the count of p, for reading. It may run concurrently with itself.
func (s *state) countOwnerOf(p *policyState) *policyState {
	if p.countOwner == "" {
		return p
	}
	return s.lookUpPolicy([]byte(p.countOwner))
}

// sumsOf returns the counters that hold the sums over the budgets of p, for writing.
func (e *ledgerEngine) sumsOf(p *policyState) *counters {
	if p.countOwner == "" {
		return &p.Counters
	}
	return &e.m.editPolicy([]byte(p.countOwner)).Counters
}

// otherMembers yields the other policies that share the count of p, for reading. It may run concurrently with
// itself.
func (s *state) otherMembers(p *policyState) iter.Seq[*policyState] {
	return func(yield func(*policyState) bool) {
		for _, name := range p.members {
			if name != p.Name && !yield(s.lookUpPolicy([]byte(name))) {
				return
			}
		}
	}
}

// PoliciesWithCountOf returns the sorted names of the policies that share the count of the named policy, which is one of them. The
// caller must not modify the result.
func (m *Machine) PoliciesWithCountOf(name string) []string {
	if p := m.lookUpPolicy([]byte(name)); p != nil && len(p.members) > 0 {
		return p.members
	}
	return []string{name}
}

// listPools returns the sorted names of the members of each pool.
func (s *state) listPools() map[poolKey][]string {
	pools := make(map[poolKey][]string)
	for name, p := range cow.All(s.policies) { // any order: the lists are sorted below
		if pool := p.pool(); pool != (poolKey{}) {
			pools[pool] = append(pools[pool], name)
		}
	}
	for _, names := range pools { // any order: each list is sorted separately
		slices.Sort(names)
	}
	return pools
}

// listPoolsAfter is like listPools, for the state after c. inherited is true if c comes from this region's parent.
func (s *state) listPoolsAfter(c Policies, inherited bool) map[poolKey][]string {
	changed := make(map[string]bool, len(c.Put)+len(c.Delete))
	for _, name := range c.Delete {
		changed[name] = true
	}
	for i := range c.Put {
		changed[c.Put[i].Name] = true
	}
	pools := s.listPools()
	for pool, names := range pools { // any order: the pools are independent
		pools[pool] = slices.DeleteFunc(names, func(name string) bool { return changed[name] })
	}
	for i := range c.Put {
		// A region may repeat a policy of the root, which then stays inherited.
		p := s.lookUpPolicy([]byte(c.Put[i].Name))
		isOwn := !inherited && !p.isInherited()
		if pool := poolOf(&c.Put[i]); pool != (poolKey{}) && isOwn {
			pools[pool] = append(pools[pool], c.Put[i].Name)
		}
	}
	for _, names := range pools { // any order: each list is sorted separately
		slices.Sort(names)
	}
	return pools
}

// rebuildMembers recomputes policyState.members after the policies were loaded.
func (m *Machine) rebuildMembers() {
	for pool, names := range m.listPools() { // any order: the pools are independent
		if !pool.isShared(names) {
			continue
		}
		for _, name := range names {
			m.editPolicy([]byte(name)).members = names
		}
	}
}

// checkPoolZones returns an error if, after the change, two policies would share a count although they have
// different time zones. Each of them would open windows that end at its own midnight.
func (m *Machine) checkPoolZones(c Policies) error {
	put := make(map[string]*policy.Policy)
	for i := range c.Put {
		if q := &c.Put[i]; poolOf(q) != (poolKey{}) && q.Cadence.Kind != escrow.Fixed {
			put[q.Name] = q
		}
	}
	if len(put) == 0 || !m.involvesCounters(c) {
		return nil
	}
	pools := m.listPoolsAfter(c, false)
	for i := range c.Put {
		q := &c.Put[i]
		if put[q.Name] == nil {
			continue
		}
		// The unchanged members have one zone, so it suffices to compare q with one of them.
		members := pools[poolOf(q)]
		if len(members) < 2 {
			continue
		}
		other := put[members[0]]
		if j := slices.IndexFunc(members, func(name string) bool { return put[name] == nil }); j >= 0 {
			other = &m.lookUpPolicy([]byte(members[j])).Policy
		}
		if other.Cadence != q.Cadence {
			const want = "the time zone and zone rules of policy %q, with which it shares the counter %q: change both together"
			return fieldError("put", q.Name, want, other.Name, q.CounterName())
		}
	}
	return nil
}

// checkPoolExactness returns an error if, after the change, a count would be shared by a policy that draws on a balance, or by
// policies of which only some write to the journal. The others would change the count without a draw or a line.
func (m *Machine) checkPoolExactness(c Policies) error {
	if !m.involvesCounters(c) {
		return nil
	}
	put := make(map[string]*policy.Policy, len(c.Put))
	for i := range c.Put {
		put[c.Put[i].Name] = &c.Put[i]
	}
	after := func(name string) *policy.Policy {
		if put[name] != nil {
			return put[name]
		}
		return &m.lookUpPolicy([]byte(name)).Policy
	}
	pools := m.listPoolsAfter(c, false)
	for i := range c.Put {
		members := pools[poolOf(&c.Put[i])]
		delete(pools, poolOf(&c.Put[i])) // Each pool is checked once.
		for j := 1; j < len(members); j++ {
			switch p, q := after(members[j-1]), after(members[j]); {
			case p.Then != "" || q.Then != "":
				return fieldError("put", p.Name, "no count in common with policy %q, because one of the two has then", q.Name)
			case p.IsJournaled() != q.IsJournaled():
				return fieldError("put", p.Name, "the same value of journal as policy %q, with which it shares its count", q.Name)
			}
		}
	}
	return nil
}

// A poolChange is a pool that a change of policies concerns.
type poolChange struct {
	pool poolKey
	// members lists the members after the change. It is empty if the pool ends.
	members []string
	// owner is a copy of the pool's owner from before the change. It is nil if the pool is new or ends.
	owner *policyState
}

// leavePools prepares the pools for c, which must include its windows. It takes the count of each pool that
// outlasts c from its owner, and gives each policy that leaves such a count an empty one. The caller must apply
// c, and then pass the result to joinPools. inherited is true if c comes from this region's parent.
func (e *ledgerEngine) leavePools(c Policies, inherited bool) (changes []poolChange) {
	if !e.m.involvesCounters(c) {
		return nil
	}
	before, after := e.m.listPools(), e.m.listPoolsAfter(c, inherited)
	seen := make(map[poolKey]bool)
	note := func(pool poolKey) {
		isShared := pool.isShared(before[pool]) || pool.isShared(after[pool])
		if seen[pool] || !isShared {
			return
		}
		seen[pool] = true
		changes = append(changes, e.leavePool(pool, before[pool], after[pool]))
	}
	notePresent := func(name string) {
		if p := e.m.lookUpPolicy([]byte(name)); p != nil {
			note(p.pool())
		}
	}
	for i := range c.Put {
		notePresent(c.Put[i].Name)
		if !inherited {
			note(poolOf(&c.Put[i]))
		}
	}
	for _, name := range c.Delete {
		notePresent(name)
	}
	return changes
}

// leavePool implements leavePools for one pool, which has the given members before and after the change.
func (e *ledgerEngine) leavePool(pool poolKey, before, after []string) poolChange {
	change := poolChange{pool: pool, members: after}
	if len(before) == 0 {
		return change
	}
	owner := e.m.editPolicy([]byte(e.m.lookUpPolicy([]byte(before[0])).countOwnerName()))
	if len(after) > 0 {
		change.owner = new(*owner)
		e.releaseCount(owner)
	}
	for _, name := range before {
		p := e.m.editPolicy([]byte(name))
		_, stays := slices.BinarySearch(after, name)
		keepsCount := len(after) == 0 && p == owner // The owner keeps the count of a pool that ends.
		if !stays && !keepsCount {
			p.id, p.revocations, p.leasableFrom = e.m.newID(name), nil, 0
			p.notBefore = max(p.notBefore, e.m.now) // Holders tell windows apart by their start.
		} else if !stays {
			p.keepPooledCount(e.m.now)
		}
		p.countOwner, p.members = "", nil
	}
	return change
}

// keepPooledCount notes that p keeps a count that it no longer shares.
func (p *policyState) keepPooledCount(now clock.Millis) {
	// The window of a key may end in the next period.
	p.members, p.pooledUntil = nil, min(p.Cadence.At(p.Cadence.At(now).End).End, clock.MaxInstant)
}

// releaseCount makes p give up the count that it owns. Unless another policy takes the count,
// its budgets are orphans, which the sweep removes.
func (e *ledgerEngine) releaseCount(p *policyState) {
	delete(e.m.names, p.id)
	p.Counters.setSums(&counters{})
}

// joinPools gives the members of each pool its count, after a change of policies. A new pool starts with the
// count of its owner.
func (e *ledgerEngine) joinPools(changes []poolChange) {
	for _, c := range changes {
		if len(c.members) == 0 {
			continue
		}
		ownerName := c.members[0]
		if _, isMember := slices.BinarySearch(c.members, c.pool.Counter); isMember {
			ownerName = c.pool.Counter
		}
		owner := e.m.editPolicy([]byte(ownerName))
		if c.owner == nil {
			c.owner = new(*owner)
			e.releaseCount(owner)
		}
		if ownerName != c.owner.Name {
			// The new owner's holders may know windows of its earlier count, and tell windows apart by their start.
			c.owner.notBefore = max(c.owner.notBefore, e.m.now)
			// The open windows are not leased again. They may have the accounts of holders that leased them under an
			// earlier owner, and a holder that has forgotten its account would take those credits for new ones.
			c.owner.leasableFrom = e.m.nextVersion()
		}
		for _, name := range c.members {
			p := e.m.editPolicy([]byte(name))
			e.joinCount(p, c.owner)
			p.members = c.members
			if p != owner {
				p.countOwner = ownerName
			}
		}
		if !c.pool.isShared(c.members) {
			owner.keepPooledCount(e.m.now)
		}
		e.m.names[owner.id] = ownerName
		owner.Counters.setSums(&c.owner.Counters)
	}
}

// joinCount makes p count in the budgets of from, a copy of their owner before the change of policies.
func (e *ledgerEngine) joinCount(p, from *policyState) {
	if p.id != from.id {
		e.releaseCount(p)
		e.m.sketches.dropAll(p.id)
	}
	p.id, p.revocations, p.leasableFrom, p.releasedBefore = from.id, from.revocations, from.leasableFrom, from.releasedBefore
	p.notBefore, p.heldAt, p.reopened, p.handover = from.notBefore, from.heldAt, from.reopened, from.handover
	if p.Cadence != from.Cadence {
		p.handover = from.handover.Change(from.Cadence, p.Cadence, e.m.now)
	}
}

// checkPools returns an error if a policy does not agree with the owner of its count.
func (m *Machine) checkPools() error {
	var errs []error
	pools := m.listPools()
	for _, p := range cow.Sorted(m.policies) {
		errs = append(errs, m.checkPool(p, pools[p.pool()]))
	}
	return errors.Join(errs...)
}

// checkPool implements checkPools for one policy, whose pool has the given members.
func (m *Machine) checkPool(p *policyState, members []string) error {
	owner := m.countOwnerOf(p)
	if !p.pool().isShared(members) {
		members = nil
	}
	switch {
	case !slices.Equal(p.members, members), len(members) > 0 && m.lookUpPolicy([]byte(members[0])).id != p.id:
		return fmt.Errorf("policy %q shares its count with %q, and its pool has %q", p.Name, p.members, members)
	case owner == nil || owner.countOwner != "" || owner.id != p.id || owner.pool() != p.pool():
		return fmt.Errorf("policy %q counts under %q, which does not own its count", p.Name, p.countOwner)
	case owner.notBefore != p.notBefore || !slices.Equal(owner.revocations, p.revocations):
		return fmt.Errorf("policy %q has other windows than %q, whose count it shares", p.Name, p.countOwner)
	}
	return nil
}
