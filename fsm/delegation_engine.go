package fsm

import (
	"cmp"
	"fmt"
	"iter"
	"maps"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// delegationEngine keeps the root's record of each key that it has delegated to a region, the key's home. The home and
// the root may each admit half of what was free, so either can go on without the other. docs/decisions/home-regions.md
// explains the design.
//
// The ordinary counters keep a delegated key too. They have what the root knows: the usage at the delegation or at the
// home's latest report, and the root's own charges. That is never more than the real usage, so their denials are true.
//
// Both sides:
//
//	delegation_half.go     the rule that divides a limit
//	delegation_message.go  the messages, and the state that travels with a key
//	delegation_review.go   which policies are delegated, and what a change of a policy does
//	delegation_merge.go   the usage in ended calendar windows
//	delegation_review.go   the scan that finds the records for which something is due
//	delegation_view.go     the numbers that a home sends with a forwarded request
//
// The root's side:
//
//	delegation_recall.go   what happens when a request or an operator needs a delegated key
//	delegation_grant.go    the exchange of a region, and new delegations
//	delegation_merge.go    returns, reports, and the keys of lost homes
//	delegation_recall.go the hold of a recovered root
//
// The home's side is the homeEngine.
type delegationEngine struct {
	m *Machine // nil in a View

	table *cow.Table[delegation] // by delegationKey

	// The following fields are derived from the table, and are indexed by the name of the home.
	counts   map[string]int
	recalled map[string]map[string]struct{} // the table keys of the recalled delegations

	// crowded has the names of the crowded policies, and may have others. It is derived from the policies.
	crowded map[string]struct{}
}

func newDelegationEngine(m *Machine) delegationEngine {
	return delegationEngine{
		m: m, counts: make(map[string]int), recalled: make(map[string]map[string]struct{}), crowded: make(map[string]struct{}),
	}
}

// A delegation is the root's record of one key. If several sites use the key, the record outlasts the key's return, and
// keeps the key from moving back and forth. Its instants are on the cluster clock.
type delegation struct {
	policy string
	// lastSite is the region that has used the key at lastUseAt, or "" for the root itself. The root does not see the
	// requests that a home decides.
	lastSite  string
	lastUseAt clock.Millis
	// The root does not delegate the key again before keptUntil, because a reservation, a waiting request or the lease of an earlier
	// site needs it.
	// Before sharedUntil, the key counts as used by several sites, and is delegated only for requests that cannot wait for the root.
	keptUntil, sharedUntil clock.Millis
	// leasedUntil is like keptUntil for the lease requests of lastSite, but only towards other sites. A region knows itself
	// whether it still needs credits; see ownLeaseGrace.
	leasedUntil clock.Millis

	// The remaining fields are zero once the key has returned.

	// home is the name of the region, and session is the session in which it got the key.
	home    string
	session escrow.HolderID
	index   uint64 // DelegationID.Index
	halves  []rootHalf
	// requested is the plan or the limit for which the region has asked.
	requested policy.Requested
	// reportedAt is when the root last knew the home's usage: at delegatedAt, or at the latest report.
	delegatedAt, reportedAt clock.Millis
	// recalledAt is when the root has recalled the key, or 0. Requests wait for the return until waitUntil.
	recalledAt, waitUntil clock.Millis
	version               versionStamp
	// isAwaited is true if a request has had to wait for the return.
	isAwaited bool
	// isChanged is true if an operator has changed or topped up the key, which the home does not know. liftsPenalty is true
	// if the operator has unblocked it.
	isChanged, liftsPenalty bool
}

// A rootHalf is the root's half of one limit of a delegated key.
type rootHalf struct {
	half
	// charged is the sum of the root's real costs since the delegation, at most escrow.MaxCredits.
	charged escrow.Credits
	// costs is zero unless the limit keeps ended periods.
	costs   windowCosts
	version versionStamp
}

// isActive reports whether d, which may be nil, is the record of a key that is at its home.
func (d *delegation) isActive() bool { return d != nil && d.home != "" }

// halfUnder returns the root's half under a policy or window. The half starts without usage if a change of the policies has
// added the limit or forgotten its usage. The result is valid until the next call.
func (d *delegation) halfUnder(p *policyState) *rootHalf {
	i := slices.IndexFunc(d.halves, func(h rootHalf) bool { return h.policy == p.Name })
	if i >= 0 && d.halves[i].version >= p.countsFrom {
		return &d.halves[i]
	}
	if i < 0 {
		i, d.halves = len(d.halves), append(d.halves, rootHalf{})
	}
	d.halves[i] = rootHalf{half: half{policy: p.Name}, version: p.countsFrom}
	return &d.halves[i]
}

// delegationKey appends the table key of a delegated key to b. It has the name of the policy and not its ID, because a
// record must outlast its policy.
func delegationKey[K string | []byte](b []byte, policyName string, key K) []byte {
	return append(append(append(b, policyName...), 0), key...)
}

// splitDelegationKey is the inverse of delegationKey.
func splitDelegationKey(tableKey string) (policyName, key string) {
	policyName, key, _ = strings.Cut(tableKey, "\x00")
	return policyName, key
}

func (r *reader) delegationKey() (tableKey []byte, policyName string) {
	tableKey = r.bytes(policy.MaxNameLen + 1 + MaxKeyLen)
	policyName, _ = splitDelegationKey(string(tableKey))
	return tableKey, strings.Clone(policyName)
}

// delegationTable describes the table of the root's delegations.
var delegationTable = tableSpec[delegation]{
	name: "delegation", record: recordDelegation, shards: budgetShards,
	table: func(s *state) **cow.Table[delegation] { return &s.delegations.table },
	clone: func(d *delegation) {
		d.halves = slices.Clone(d.halves)
		for i := range d.halves {
			d.halves[i].doubled = d.halves[i].doubled.clone()
		}
	},
	append: appendDelegation, read: func(_ *loader, r *reader) ([]byte, *delegation) { return r.delegation() }, verifiesAlone: true,
	validate: func(m *Machine, key string, d *delegation) error {
		if d.index > m.index || d.isActive() != (d.index != 0) || d.isActive() != (len(d.halves) > 0) {
			return fmt.Errorf("delegation %q to %q has the index %d and %d limits", key, d.home, d.index, len(d.halves))
		}
		return nil
	},
	size:        (*delegation).size,
	attribution: func(d *delegation) attribution { return attributeToName(d.policy) },
	hooks: hooks{
		rebuild: func(m *Machine) { m.delegations.reindex() },
		check:   func(m *Machine) error { return m.delegations.checkIndex() },
	},
}

func appendDelegation(b []byte, key string, d *delegation) []byte {
	b = appendString(appendString(appendString(b, key), d.lastSite), d.home)
	b = appendNumbers(b, d.lastUseAt, d.keptUntil, d.sharedUntil, d.leasedUntil, d.delegatedAt, d.reportedAt, d.recalledAt, d.waitUntil)
	b = appendNumbers(b, uint64(d.session), d.index, uint64(d.version))
	b = appendRequested(b, d.requested)
	b = appendBool(appendBool(appendBool(b, d.isAwaited), d.isChanged), d.liftsPenalty)
	return appendStructs(b, d.halves, func(b []byte, h *rootHalf) []byte {
		return appendNumbers(appendWindowCosts(appendNumbers(appendHalf(b, &h.half), h.charged), &h.costs), h.version)
	})
}

func (r *reader) delegation() ([]byte, *delegation) {
	key, name := r.delegationKey()
	return key, &delegation{
		policy: name, lastSite: r.string(maxRegionName), home: r.string(maxRegionName),
		lastUseAt: r.millis(), keptUntil: r.millis(), sharedUntil: r.millis(), leasedUntil: r.millis(),
		delegatedAt: r.millis(), reportedAt: r.millis(), recalledAt: r.millis(), waitUntil: r.millis(),
		session: escrow.HolderID(r.uvarint()), index: r.uvarint(), version: r.versionStamp(), requested: r.requested(),
		isAwaited: r.bool(), isChanged: r.bool(), liftsPenalty: r.bool(),
		halves: readStructs(r, policy.MaxPolicies, func(r *reader) rootHalf {
			return rootHalf{r.half(), r.credits(), r.windowCosts(), r.versionStamp()}
		}),
	}
}

// delegatedName returns the name of the policy under which the keys of p are delegated. A further window travels with its
// policy, and a policy may have begun to share the count of one whose keys are still delegated.
func (p *policyState) delegatedName() string { return cmp.Or(p.WindowOf, p.countOwnerName()) }

// find returns the record of a key for reading, or nil. It may run concurrently with itself.
func (e *delegationEngine) find(p *policyState, key []byte) *delegation {
	if e.table.Len() == 0 || !p.hasHalves() {
		return nil
	}
	var buf [128]byte
	return cow.Get(e.table, delegationKey(buf[:0], p.delegatedName(), key))
}

// edit is like find, for writing. The result is valid until a record is added or removed.
func (e *delegationEngine) edit(p *policyState, key []byte) *delegation {
	if e.table.Len() == 0 || !p.hasHalves() {
		return nil
	}
	var buf [128]byte
	return cow.Edit(e.table, delegationKey(buf[:0], p.delegatedName(), key))
}

// isDelegated reports whether a key is at a home. It may run concurrently with itself.
func (e *delegationEngine) isDelegated(p *policyState, key []byte) bool {
	return e.find(p, key).isActive()
}

// keysOf iterates, in any order, over the keys for which isDelegated is true.
func (e *delegationEngine) keysOf(p *policyState) iter.Seq[string] {
	return func(yield func(string) bool) {
		if !p.hasHalves() {
			return
		}
		for tableKey, d := range cow.All(e.table) { // any order: the caller sorts
			if name, key := splitDelegationKey(tableKey); d.isActive() && name == p.delegatedName() && !yield(key) {
				return
			}
		}
	}
}

// replace stores d as the record with the given table key, or removes the record if d is nil.
func (e *delegationEngine) replace(tableKey string, d *delegation) {
	if old := cow.Get(e.table, []byte(tableKey)); old != nil {
		e.removeFromIndex(tableKey, old)
		cow.Delete(e.table, []byte(tableKey))
	}
	if d != nil {
		cow.Put(e.table, []byte(tableKey), d)
		e.addToIndex(tableKey, d)
	}
}

func (e *delegationEngine) addToIndex(tableKey string, d *delegation) {
	if d.isActive() {
		e.counts[d.home]++
	}
	if d.recalledAt != 0 {
		e.indexRecall(tableKey, d)
	}
}

func (e *delegationEngine) indexRecall(tableKey string, d *delegation) {
	if e.recalled[d.home] == nil {
		e.recalled[d.home] = make(map[string]struct{})
	}
	e.recalled[d.home][tableKey] = struct{}{}
}

func (e *delegationEngine) removeFromIndex(tableKey string, d *delegation) {
	e.counts[d.home]--
	if e.counts[d.home] <= 0 {
		delete(e.counts, d.home)
	}
	delete(e.recalled[d.home], tableKey)
	if len(e.recalled[d.home]) == 0 {
		delete(e.recalled, d.home)
	}
}

// reindex rebuilds the derived state from the table.
func (e *delegationEngine) reindex() {
	clear(e.counts)
	clear(e.recalled)
	for key, d := range cow.All(e.table) { // any order: the results are maps
		e.addToIndex(key, d)
	}
	for _, p := range cow.All(e.m.policies) { // any order: the result is a map
		if e.m.isCrowded(p) {
			e.crowded[p.Name] = struct{}{}
		}
	}
}

// checkIndex returns an error if the derived state does not match the table.
func (e *delegationEngine) checkIndex() error {
	want := newDelegationEngine(e.m)
	want.table = e.table
	want.reindex()
	if !maps.Equal(e.counts, want.counts) || !maps.EqualFunc(e.recalled, want.recalled, maps.Equal) {
		return fmt.Errorf("delegations are indexed as %v and %v, and the records make %v and %v",
			e.counts, e.recalled, want.counts, want.recalled)
	}
	return nil
}

// isEmpty reports whether no key is at a home.
func (e *delegationEngine) isEmpty() bool { return len(e.counts) == 0 }

// DelegatedKeys returns how many keys this cluster has delegated to the named region.
func (m *Machine) DelegatedKeys(region string) int { return m.delegations.counts[region] }

// A KeyHome describes the delegation of a key. The zero KeyHome means that the key has no home.
type KeyHome struct {
	// Region is the name of the home. It is "" if the home itself describes the key, and then IsHere is true.
	Region string
	IsHere bool
	// ReportedAt is the time, on the root's clock, up to which the key's usage includes what the home has admitted.
	ReportedAt clock.Millis
	// LacksChange is true if the home still decides without a change of the key's record or a top-up.
	LacksChange bool
	// WaitUntil is the time, on the root's clock, by which a reachable home has answered the key's recall. It is 0 if the key
	// is not recalled.
	WaitUntil clock.Millis
}

// homeOf returns the home of a key. It may run concurrently with itself.
func (e *delegationEngine) homeOf(p *policyState, key []byte) KeyHome {
	if d := e.find(p, key); d.isActive() {
		return KeyHome{Region: d.home, ReportedAt: d.reportedAt, LacksChange: d.isChanged, WaitUntil: d.waitUntil}
	}
	return KeyHome{}
}

// HomeOf returns the home to which this cluster has delegated a key of the named policy, if any.
func (ops Keys) HomeOf(policyName, key string) KeyHome {
	if p := ops.m.lookUpPolicy([]byte(policyName)); p != nil {
		return ops.m.delegations.homeOf(p, []byte(key))
	}
	return KeyHome{}
}
