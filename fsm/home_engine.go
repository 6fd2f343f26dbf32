package fsm

import (
	"fmt"
	"maps"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// homeEngine keeps the keys that the root has delegated to this region; see delegationEngine. home_charge.go decides their
// requests, home_charge.go begins their blocks during an outage, and home_exchange.go receives, reports and returns them.
type homeEngine struct {
	m *Machine // nil in a View

	table *cow.Table[heldKey] // by delegationKey

	// The following fields are derived from the table. toReturn and toReport have the table keys of the records that the next
	// exchanges must carry, and byIncarnation counts the records by heldKey.incarnation.
	toReturn, toReport map[string]struct{}
	byIncarnation      map[uint64]int
}

func newHomeEngine(m *Machine) homeEngine {
	return homeEngine{m: m, toReturn: make(map[string]struct{}), toReport: make(map[string]struct{}), byIncarnation: make(map[uint64]int)}
}

// A heldKey is the home's record of one delegated key. Apart from those in keyState, its instants are on the region's clock.
type heldKey struct {
	policy string
	index  uint64 // DelegationID.Index
	keyState
	// incarnation is the region's incarnation when it got the key. The key is not used in any other one, because the root may
	// have been recovered, or may have written the key off.
	incarnation uint64
	activity
	// reportedAt is when the latest report became due, or else when the key arrived.
	reportedAt clock.Millis
	// awaitedUntil is the time until which requests wait for the next delegation of a key that is being returned. It is 0 if the
	// region does not ask for one.
	awaitedUntil clock.Millis
	version      versionStamp
	// isReturning is true from the entry that gives the key up. Its state no longer changes.
	isReturning bool
	// hasNews is true if the key was charged since reportedAt, and mustReport until the root has acknowledged a report.
	hasNews, mustReport bool
	// needsRenewal is true if the halves no longer suit the key, because its limit has risen or it is charged beyond its half.
	needsRenewal bool
}

// activity says how much a home uses a key. It continues across renewals.
type activity struct {
	// usedAt is when the home last decided a request, or else when it first got the key.
	usedAt clock.Millis
	// charges counts the charges since countedSince, up to busyCharges.
	charges      int
	countedSince clock.Millis
	// busyUntil is the time until which the key counts as busy.
	busyUntil clock.Millis
}

// A key is busy for busyPeriod ms after it has had busyCharges charges within that time, which is 100 a second. The region then
// passes the lease requests of its edges on to the root, which ends the delegation.
const (
	busyCharges              = 200
	busyPeriod  clock.Millis = 2000
)

// countCharge records a charge at now.
func (a *activity) countCharge(now clock.Millis) {
	if now > a.countedSince+busyPeriod || a.charges == busyCharges {
		a.charges, a.countedSince = 0, now
	}
	a.charges++
	if a.charges == busyCharges {
		a.busyUntil = min(now+busyPeriod, clock.MaxInstant)
	}
}

// heldKeyTable describes the table of the keys that a home holds.
var heldKeyTable = tableSpec[heldKey]{
	name: "held key", record: recordHeldKey, shards: budgetShards, clone: (*heldKey).clone,
	table:  func(s *state) **cow.Table[heldKey] { return &s.homes.table },
	append: appendHeldKey, read: func(_ *loader, r *reader) ([]byte, *heldKey) { return r.heldKey() }, verifiesAlone: true,
	validate: func(m *Machine, key string, h *heldKey) error {
		p := m.lookUpPolicy([]byte(h.policy))
		if h.index == 0 || m.homes.isUsable(p, h) && !m.hasAllLimits(p, &h.keyState) {
			return fmt.Errorf("held key %q has no index, or lacks a limit of its policy", key)
		}
		return nil
	},
	size:        (*heldKey).size,
	attribution: func(h *heldKey) attribution { return attributeToName(h.policy) },
	hooks: hooks{
		rebuild: func(m *Machine) { m.homes.reindex() },
		check:   func(m *Machine) error { return m.homes.checkIndex() },
	},
}

func appendHeldKey(b []byte, key string, h *heldKey) []byte {
	b = appendNumbers(appendKeyState(appendString(b, key), &h.keyState), h.index, h.incarnation, uint64(h.version), uint64(h.charges))
	b = appendNumbers(b, h.usedAt, h.countedSince, h.busyUntil, h.reportedAt, h.awaitedUntil)
	b = appendBool(appendBool(appendBool(appendBool(b, h.isReturning), h.hasNews), h.mustReport), h.needsRenewal)
	return appendAttempts(b, h)
}

func (r *reader) heldKey() ([]byte, *heldKey) {
	key, name := r.delegationKey()
	h := &heldKey{
		policy: name, keyState: r.keyState(), index: r.uvarint(), incarnation: r.uvarint(), version: r.versionStamp(),
		activity:   activity{charges: int(r.count(busyCharges)), usedAt: r.millis(), countedSince: r.millis(), busyUntil: r.millis()},
		reportedAt: r.millis(), awaitedUntil: r.millis(),
		isReturning: r.bool(), hasNews: r.bool(), mustReport: r.bool(), needsRenewal: r.bool(),
	}
	r.attempts(h)
	return key, h
}

// hasAllLimits reports whether s has a limit for the policy p and for each of its windows, and no others.
func (m *Machine) hasAllLimits(p *policyState, s *keyState) bool {
	limits := p.limitsOf(m.lookUpPolicy)
	for _, q := range limits {
		if s.limitUnder(q) == nil {
			return false
		}
	}
	return len(limits) == len(s.limits)
}

// HomeKeys returns how many keys the root has delegated to this region, including those that the region is returning.
func (s *state) HomeKeys() int { return s.homes.table.Len() }

// IsHomeOf reports whether this region decides a key of the named policy as its home. It only reads, like Machine.Test.
func (m *Machine) IsHomeOf(policyName, key string) bool {
	p := m.lookUpPolicy([]byte(policyName))
	return p != nil && m.homes.findUsable(p, []byte(key)) != nil
}

// StaysAtHome reports whether this region is the home of a key, and would keep it at home at the given number of charges a second even
// if its policy were leased. It only reads, like Machine.Test.
func (m *Machine) StaysAtHome(policyName, key string, perSecond int64) bool {
	return m.IsHomeOf(policyName, key) && perSecond*int64(busyPeriod) < busyCharges*1000
}

// find returns the record of a key of the policy p for reading, or nil. It may run concurrently with itself.
func (e *homeEngine) find(p *policyState, key []byte) *heldKey {
	if e.table.Len() == 0 {
		return nil
	}
	var buf [128]byte
	return cow.Get(e.table, delegationKey(buf[:0], p.delegatedName(), key))
}

// findUsable is like find, but returns nil unless the region may decide the key. p may be a further window.
func (e *homeEngine) findUsable(p *policyState, key []byte) *heldKey {
	h := e.find(p, key)
	if h == nil {
		return nil
	}
	if isLiveWindow := p.WindowOf != "" && !p.deleted; isLiveWindow {
		p = e.m.lookUpPolicy([]byte(p.WindowOf))
	}
	if !e.isUsable(p, h) {
		return nil
	}
	return h
}

// editUsable is like findUsable, for writing. The result is valid until a record is added or removed.
func (e *homeEngine) editUsable(p *policyState, key []byte) *heldKey {
	if e.findUsable(p, key) == nil {
		return nil
	}
	var buf [128]byte
	return cow.Edit(e.table, delegationKey(buf[:0], p.delegatedName(), key))
}

// isUsable reports whether the region may decide the requests of a key. p is the key's policy, or nil.
func (e *homeEngine) isUsable(p *policyState, h *heldKey) bool {
	if h.isReturning || h.incarnation != e.m.Parent().Incarnation {
		return false
	}
	return e.m.isCurrentDelegation(p, h.version, len(h.limits)) && p.inherited
}

// isRenewing reports whether the region is returning a key, and expects to get it again.
func (e *homeEngine) isRenewing(p *policyState, key []byte) bool {
	h := e.find(p, key)
	return h != nil && e.m.now < h.awaitedUntil
}

// keepsFromEscrow reports whether a key is at home here, and is not busy enough to be served from an escrow instead.
func (e *homeEngine) keepsFromEscrow(p *policyState, key []byte) bool {
	h := e.find(p, key)
	if h == nil || e.m.now < h.busyUntil {
		return false
	}
	return !h.isReturning || h.awaitedUntil != 0
}

// replace stores h as the record with the given table key, or removes the record if h is nil.
func (e *homeEngine) replace(tableKey string, h *heldKey) {
	if old := cow.Get(e.table, []byte(tableKey)); old != nil {
		e.byIncarnation[old.incarnation]--
		if e.byIncarnation[old.incarnation] == 0 {
			delete(e.byIncarnation, old.incarnation)
		}
		delete(e.toReturn, tableKey)
		delete(e.toReport, tableKey)
		cow.Delete(e.table, []byte(tableKey))
		e.m.outcome.Wakeups = append(e.m.outcome.Wakeups, BudgetID(tableKey))
	}
	if h != nil {
		cow.Put(e.table, []byte(tableKey), h)
		e.byIncarnation[h.incarnation]++
		e.updateIndex(tableKey, h)
	}
}

// updateIndex must be called after a record's isReturning or mustReport has changed.
func (e *homeEngine) updateIndex(tableKey string, h *heldKey) {
	delete(e.toReport, tableKey)
	switch {
	case h.isReturning:
		e.toReturn[tableKey] = struct{}{}
	case h.mustReport:
		e.toReport[tableKey] = struct{}{}
	}
}

// reindex rebuilds the derived state from the table.
func (e *homeEngine) reindex() {
	clear(e.toReturn)
	clear(e.toReport)
	clear(e.byIncarnation)
	for key, h := range cow.All(e.table) { // any order: the results are maps
		e.byIncarnation[h.incarnation]++
		e.updateIndex(key, h)
	}
}

// checkIndex returns an error if the derived state does not match the table.
func (e *homeEngine) checkIndex() error {
	want := newHomeEngine(e.m)
	want.table = e.table
	want.reindex()
	if !maps.Equal(e.toReturn, want.toReturn) || !maps.Equal(e.toReport, want.toReport) ||
		!maps.Equal(e.byIncarnation, want.byIncarnation) {
		return fmt.Errorf("the index of the held keys has %v to return, %v to report and the counts %v, unlike the records",
			e.toReturn, e.toReport, e.byIncarnation)
	}
	return nil
}

// dropAll forgets all keys, because the cluster leaves its parent.
func (e *homeEngine) dropAll() {
	if e.table.Len() > 0 {
		cow.Clear(e.table)
		e.reindex()
	}
}
