package fsm

import (
	"cmp"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
)

// A View is the state as it was when it was frozen. One goroutine may read it
// while the machine goes on.
type View struct {
	state
	// Pause is called after each 16 KiB that WriteTo writes or Digest hashes, which take
	// some 300 µs, so that it can leave the processor to others. It may be nil.
	Pause func()
}

// Freeze returns a view of the state as it is now, in constant time.
func (m *Machine) Freeze() *View {
	v := &View{state: m.state}
	v.alarms = slices.Clone(m.alarms)
	v.engines = engines{regions: m.regions.forView()}
	for _, t := range tables {
		t.freeze(&v.state, &m.state)
	}
	return v
}

// Release ends the view: it must not be read any more. The machine copies what it writes to until all
// of its views are released. Like Freeze, it must not run beside another call of the machine. A second call does nothing.
func (v *View) Release() {
	if v.policies == nil {
		return
	}
	for _, t := range tables {
		t.release(&v.state)
	}
	v.policies, v.engines = nil, engines{} // who reads on panics, and does not see an empty state
}

// Index returns the index of the last entry in the view.
func (v *View) Index() uint64 { return v.index }

// A PolicyStatus is a policy and its counters.
type PolicyStatus struct {
	policy.Policy
	Counters Counters
	Guard    GuardStatus // zero unless Guarded
	// HeldBack is what a Fair policy keeps for tenants that may still come.
	HeldBack escrow.Credits
	// Inherited says that it is the root's, and this cluster a region. The counters are about its escrows then.
	Inherited            bool
	Local                bool           // it was declared local, see Policies.Local
	RegionMinimumCredits escrow.Credits // of each key in the present window, in a region
}

// Policies returns the version of the policies and those in force, by name.
func (m *Machine) Policies() (version uint64, all []PolicyStatus) {
	for _, p := range m.policies.Sorted() {
		if !p.deleted {
			s := PolicyStatus{Policy: p.Policy, Counters: p.Counters.export(), Local: p.local}
			switch {
			case p.Pool != "":
				s.Counters.LiveKeys = m.tokens.poolKeys(p)
			case p.Kind == policy.Meter:
				s.Counters.LiveKeys = p.Counters.states // of which some have a ledger, too
			}
			if p.Kind == policy.Fair {
				m.fair.fillStatus(p, &s)
			}
			if p.inherited {
				m.regions.fillStatus(p, &s)
			}
			if p.guard != nil && !p.guard.retired {
				s.Guard = m.concurrency.guardStatus(p)
			}
			all = append(all, s)
		}
	}
	slices.SortFunc(all, func(a, b PolicyStatus) int { return cmp.Compare(a.Name, b.Name) })
	return m.policyVersion, all
}

// PolicyVersion returns the version of the policies. Every change raises it.
func (m *Machine) PolicyVersion() uint64 { return m.policyVersion }

// Sizes returns how many budgets and sessions of edges have a record. Cells and
// meters count as budgets.
func (m *Machine) Sizes() (budgets, edges int) { return m.countKeyRecords(), m.sessions.count() }

// Idle reports whether the machine has no record that a client relies on, such as a budget, meter or
// slot.
func (m *Machine) Idle() bool {
	for _, t := range m.tables {
		if !t.tableHooks().ignoredByIdle && t.len(&m.state) > 0 {
			return false
		}
	}
	return true
}

func (s *state) policyNames() map[uint32]string {
	names := make(map[uint32]string, s.policies.Len())
	for name, p := range s.policies.Sorted() {
		for _, id := range p.ids() {
			names[id] = name
		}
	}
	return names
}

// ClusterID returns the id of the cluster in the view, "" before Genesis.
func (v *View) ClusterID() string { return v.clusterID }

// ClusterVersion returns the level of the cluster in the view.
func (v *View) ClusterVersion() Format { return v.clusterVersion }

// Now returns the cluster clock of the view.
func (v *View) Now() clock.Millis { return v.now }
