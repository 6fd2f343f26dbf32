package fsm

import (
	"cmp"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// A View is a read-only copy of the state at the time of Machine.Freeze. One goroutine may read it
// while the machine applies further entries.
type View struct {
	state
	// Pause, if not nil, is called after each 16 KiB that WriteTo writes or Digest hashes, which is
	// about every 300 µs. It lets the caller yield the processor to other goroutines.
	Pause func()
}

// Freeze returns a view of the current state, in a time that does not grow with the number of
// records. Call View.Release when the view is no longer needed.
func (m *Machine) Freeze() *View {
	v := &View{state: m.state}
	v.alarms = slices.Clone(m.alarms)
	v.engines = engines{regions: m.regions.forView(), bounds: m.bounds.forView()}
	for _, t := range tables {
		t.freeze(&v.state, &m.state)
	}
	return v
}

// Release frees the view, which must not be read afterwards. Until all of its views are released,
// the machine copies shared pages before it writes to them. Like Freeze, Release must not run
// concurrently with any method of the machine. A second call does nothing.
func (v *View) Release() {
	if v.policies == nil {
		return
	}
	for _, t := range tables {
		t.release(&v.state)
	}
	v.policies, v.engines = nil, engines{} // Make later reads panic, instead of seeing an empty state.
}

// visitsPerCheckpoint is the number of records that Scan lets its caller visit between two checkpoints.
const visitsPerCheckpoint = 512

// A scanAbort carries the error of a checkpoint up the stack to Scan.
type scanAbort struct{ err error }

// Scan calls read, which may use any methods of the view, and calls checkpoint whenever those methods have visited
// another few hundred records. If checkpoint returns an error, Scan abandons read at once and returns that error.
// Otherwise it returns the result of read.
//
// The tables themselves count the visits, so no method of a view needs code to pause or to stop. Scan abandons read
// with a panic that it recovers, which is safe because nothing writes to a view.
func (v *View) Scan(checkpoint, read func() error) (err error) {
	watch := func(f func()) {
		for _, t := range tables {
			t.onVisit(&v.state, f)
		}
	}
	visits := 0
	watch(func() {
		visits++
		if visits%visitsPerCheckpoint != 0 {
			return
		}
		if err := checkpoint(); err != nil {
			panic(scanAbort{err})
		}
	})
	defer func() {
		watch(nil)
		switch p := recover().(type) {
		case nil:
		case scanAbort:
			err = p.err
		default:
			panic(p)
		}
	}()
	return read()
}

// readOnlyMachine returns a machine on the tables of the view. Its engines have no derived state, so a
// caller must rebuild the derived state that it needs, and must not write to the tables.
func (v *View) readOnlyMachine() *Machine {
	m := &Machine{state: v.state, names: v.policyNames()}
	m.engines = newEngines(m)
	m.bounds.shareFootprints(&v.bounds)
	for _, t := range tables {
		t.share(&m.state, &v.state)
	}
	return m
}

// indexForStatus rebuilds the derived state that Keys.statusOf needs for the keys of the given policies, in a machine
// from readOnlyMachine. The tenants of other fair shares may not be read afterwards.
func (m *Machine) indexForStatus(policies ...*policyState) {
	m.tables = tables[:]
	if slices.ContainsFunc(policies, (*policyState).hasUnspentLeases) || slices.ContainsFunc(policies, m.mayHavePeriods) {
		m.sessions.rebuildEdgeIDs()
	}
	m.reservations.rebuild()
	m.sketches.recountPages()
	m.fair.indexView(policies)
}

// mayHavePeriods reports whether the policy p or one of its further windows keeps ended periods.
func (m *Machine) mayHavePeriods(p *policyState) bool {
	return slices.ContainsFunc(p.limitsOf(m.lookUpPolicy), (*policyState).keepsPeriods)
}

// AdvanceClock makes the view describe its records as of now, on the cluster clock, if that is later
// than the last entry. The view then differs from every replica's state, so it must not be written
// or hashed.
func (v *View) AdvanceClock(now clock.Millis) { v.now = max(v.now, now) }

// Index returns the index of the last entry in the view.
func (v *View) Index() uint64 { return v.index }

// A PolicyStatus is a policy and its counters.
type PolicyStatus struct {
	policy.Policy
	Counters    Counters
	Concurrency ConcurrencyStatus // zero unless the policy has the kind Concurrency
	// HeldBack is the number of credits that a fair share holds back for tenants that are expected
	// later in the window. It is 0 if Inherited is true.
	HeldBack escrow.Credits
	// SketchBytes is the memory that the policy's sketch takes. Policies with the same pool share one
	// sketch.
	SketchBytes int64
	// KeyRecords is the number of the policy's key records.
	KeyRecords int
	// OpenReservations is the number of open reservations that have an estimate under the policy.
	OpenReservations int
	// Inherited is true if this cluster is a region and the policy belongs to the root. Counters
	// then describe the region's escrows.
	Inherited bool
	// MayHaveHomes is true if keys of the policy can be delegated to regions; see SuitsHomes.
	MayHaveHomes bool
	// Local is true if the policy was declared to apply to this cluster only, with Policies.Local.
	Local bool
	// FallbackCounters are those of the policy's fallback. They are zero unless the policy is inherited.
	FallbackCounters Counters
}

// Policies returns the policy version and the status of every policy that is not deleted, sorted by
// name.
func (m *Machine) Policies() (version uint64, all []PolicyStatus) {
	for _, p := range cow.Sorted(m.policies) {
		if p.isListed() {
			counters := p.Counters
			counters.setSums(&m.countOwnerOf(p).Counters)
			s := PolicyStatus{Policy: p.Policy, Counters: counters.export(), Local: p.local, SketchBytes: m.sketches.bytes(p.sketchID())}
			s.KeyRecords, s.OpenReservations = p.keyRecords, m.reservations.countOpen(p)
			s.MayHaveHomes = p.mayDelegate() && SuitsHomes(&p.Policy)
			if p.Kind == policy.FairShare {
				m.fair.fillStatus(p, &s)
			}
			if p.inherited {
				m.regions.fillStatus(p, &s)
			}
			if fallback := p.fallbackOf(m.lookUpPolicy); fallback != nil {
				s.FallbackCounters = fallback.Counters.export()
			}
			if p.concurrency != nil && !p.concurrency.retired {
				s.Concurrency = m.concurrency.status(p)
			}
			all = append(all, s)
		}
	}
	slices.SortFunc(all, func(a, b PolicyStatus) int { return cmp.Compare(a.Name, b.Name) })
	return m.policyVersion, all
}

// PolicyVersion returns the version of the policies, which increases with every change.
func (m *Machine) PolicyVersion() uint64 { return m.policyVersion }

// Sizes returns the number of the counts of keys, such as budgets, rate states and accounts,
// and the number of sessions.
func (m *Machine) Sizes() (budgets, edges int) { return m.countKeyStates(), m.sessions.count() }

// CountRecords returns the number of records of every kind, by the name of the kind, such as "reservation". A kind without
// records has the number 0. Expired records count until they are removed.
func (m *Machine) CountRecords() map[string]int {
	counts := make(map[string]int)
	for _, t := range m.tables {
		counts[t.recordName()] += t.len(&m.state)
	}
	return counts
}

// Idle reports whether the machine has no records other than policies, sessions, stored responses,
// tombstones, key records and audit records. Expired records count until they are removed.
func (m *Machine) Idle() bool {
	for _, t := range m.tables {
		if !t.tableHooks().ignoredByIdle && t.len(&m.state) > 0 {
			return false
		}
	}
	return true
}

// policyNames maps each ID that a policy owns to the policy's name, like Machine.names, which a
// View lacks.
func (s *state) policyNames() map[uint32]string {
	names := make(map[uint32]string, s.policies.Len())
	for name, p := range cow.Sorted(s.policies) {
		for _, id := range p.ids() {
			names[id] = name
		}
	}
	return names
}

// ClusterID returns the cluster's ID, or "" if the view was taken before Bootstrap.
func (v *View) ClusterID() string { return v.clusterID }

// ClusterVersion returns the cluster version at the time of the view.
func (v *View) ClusterVersion() Format { return v.clusterVersion }

// Now returns the cluster clock at the time of the view.
func (v *View) Now() clock.Millis { return v.now }
