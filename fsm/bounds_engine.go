package fsm

import (
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/bound"
)

// boundEngine divides the bounds of the replicated state by the rule of package bound. Sessions,
// stored responses, sequences, tickets, tombstones, slots and reservations are charged to the
// caller whose command created them (see OnBehalf), and each such record names its caller. The
// counts of keys, key records, references, leases and delegations are charged to their policy, because all callers of the
// policy share them.
//
// A bound is checked only when a record is created, so a caller that has reached its part can still
// renew and release what it holds.
type boundEngine struct {
	m *Machine // nil in a View

	// usage is derived from the records; see tableSpec.charge. The element for boundBudgets is unused,
	// because the policies count those records anyway.
	usage [numBounds]bound.Usage

	// caller is the caller of the current command, and reached is the last refusal during it.
	caller  bound.Owner
	reached *bound.Error
}

func newBoundEngine(m *Machine) boundEngine { return boundEngine{m: m} }

// A boundID is an index into boundSpecs. The numbers are not stored.
type boundID int

const (
	boundSessions boundID = iota
	boundResponses
	boundBatchResponses
	boundTickets
	boundSlots
	boundBudgets
	boundLeases
	boundKeyRecords
	boundReservations
	boundDelegations
	boundReferences
	// Tombstones and ended reservations come last because operators do not see them: they have no
	// setting of their own, and no request is refused for lack of one.
	boundTombstones
	boundEndedReservations
	numBounds
)

// boundSpecs has the name of each bound, and the setting that holds its limit.
var boundSpecs = [numBounds]struct {
	name  bound.Name
	limit func(*Settings) *int
}{
	boundSessions:          {"sessions", func(s *Settings) *int { return &s.MaxSessions }},
	boundResponses:         {"responses", func(s *Settings) *int { return &s.MaxResponses }},
	boundBatchResponses:    {"batch_responses", func(s *Settings) *int { return &s.MaxBatchResponses }},
	boundTickets:           {"tickets", func(s *Settings) *int { return &s.MaxTickets }},
	boundSlots:             {"slots", func(s *Settings) *int { return &s.MaxSlots }},
	boundBudgets:           {"budgets", func(s *Settings) *int { return &s.MaxBudgets }},
	boundLeases:            {"leases", func(s *Settings) *int { return &s.MaxLeases }},
	boundKeyRecords:        {"key_records", func(s *Settings) *int { return &s.MaxKeyRecords }},
	boundReservations:      {"reservations", func(s *Settings) *int { return &s.MaxReservations }},
	boundDelegations:       {"delegations", func(s *Settings) *int { return &s.MaxDelegations }},
	boundReferences:        {"references", func(s *Settings) *int { return &s.MaxReferences }},
	boundEndedReservations: {"ended_reservations", func(s *Settings) *int { return &s.MaxReservations }},
	boundTombstones:        {"tombstones", func(s *Settings) *int { return &s.MaxTickets }},
}

// A charge is the number of units of a bound that one record takes, and their owner.
type charge struct {
	bound boundID
	owner bound.Owner
	units int
}

func (e *boundEngine) limit(id boundID) int { return *boundSpecs[id].limit(&e.m.settings) }

// used returns the number of units of a bound that all owners hold.
func (e *boundEngine) used(id boundID) int { return e.usage[id].Used() }

// currentCaller returns the caller of the command that is being executed.
func (e *boundEngine) currentCaller() bound.Owner { return e.caller }

// hasRoom reports whether the current caller may take n more units of a bound.
func (e *boundEngine) hasRoom(id boundID, n int) bool {
	return n <= e.usage[id].Room(e.limit(id), e.caller)
}

// roomOf returns how many more units of a bound an owner may take.
func (e *boundEngine) roomOf(id boundID, owner bound.Owner) int {
	return e.usage[id].Room(e.limit(id), owner)
}

// delegationsOf returns how many records of delegated keys the named policy has, at a root or at a home.
func (e *boundEngine) delegationsOf(policy string) int {
	return e.usage[boundDelegations].Held(bound.Owner(policy))
}

// check returns an error that wraps ErrExhausted unless the current caller may take n more units of
// a bound.
func (e *boundEngine) check(id boundID, n int) error {
	if e.hasRoom(id, n) {
		return nil
	}
	return e.refuse(id, e.caller, e.usage[id].Held(e.caller), e.usage[id].Used())
}

// refuse returns the error for an owner that has reached its part, and keeps it for Result.Reached.
func (e *boundEngine) refuse(id boundID, owner bound.Owner, held, used int) error {
	e.reached = &bound.Error{Bound: boundSpecs[id].name, Owner: owner, Held: held, Used: used, Limit: e.limit(id)}
	return e.reached
}

// takeReached returns the last refusal since the previous call, or nil.
func (e *boundEngine) takeReached() *bound.Error {
	reached := e.reached
	e.reached = nil
	return reached
}

// take charges n units of a bound to the current caller, and returns the caller for the new record.
func (e *boundEngine) take(id boundID, n int) bound.Owner { return e.usage[id].Add(e.caller, n) }

// release returns the n units of a removed record to a bound.
func (e *boundEngine) release(id boundID, owner bound.Owner, n int) { e.usage[id].Add(owner, -n) }

// add counts a record that was loaded, or whose size has changed.
func (e *boundEngine) add(c charge) { e.usage[c.bound].Add(c.owner, c.units) }

// reset forgets the usage of a bound whose records were all dropped.
func (e *boundEngine) reset(id boundID) { e.usage[id].Reset() }

// resetAll forgets the usage of all bounds.
func (e *boundEngine) resetAll() {
	for id := range numBounds {
		e.reset(id)
	}
}

// checkUsage returns an error if the usage of a bound does not match the records.
func (e *boundEngine) checkUsage() error {
	var want [numBounds]bound.Usage
	for _, t := range e.m.tables {
		t.chargeAll(e.m, func(c charge) { want[c.bound].Add(c.owner, c.units) })
	}
	var errs []error
	for id := range numBounds {
		if !e.usage[id].Equal(&want[id]) {
			errs = append(errs, fmt.Errorf("%s are counted as %+v, and the records make %+v", boundSpecs[id].name, e.usage[id], want[id]))
		}
	}
	return errors.Join(errs...)
}

// policyOwner returns the name under which a policy appears as an owner in errors and reports.
func policyOwner(name string) bound.Owner { return bound.Owner("policy " + name) }

// checkBudgets returns an error that wraps ErrExhausted unless a policy may take another per-key
// record under Settings.MaxBudgets. It assumes that other records are added first: addedToPolicy of
// them belong to p, and addedInTotal counts those of all policies.
func (e *boundEngine) checkBudgets(p *policyState, addedToPolicy, addedInTotal int) error {
	held, used := e.keyRecordsOf(p)+addedToPolicy, e.m.countKeyRecords()+addedInTotal
	if bound.Room(held, e.limit(boundBudgets)-used) > 0 {
		return nil
	}
	return e.refuse(boundBudgets, policyOwner(p.Name), held, used)
}

// hasBudgetRoom reports whether checkBudgets would succeed. It records no refusal, so it may run
// concurrently with itself.
func (e *boundEngine) hasBudgetRoom(p *policyState, addedToPolicy, addedInTotal int) bool {
	return bound.Room(e.keyRecordsOf(p)+addedToPolicy, e.limit(boundBudgets)-e.m.countKeyRecords()-addedInTotal) > 0
}

// keyRecordsOf returns how many of the records that count against Settings.MaxBudgets belong to a
// policy. The budgets of a pool count for each of its policies.
func (e *boundEngine) keyRecordsOf(p *policyState) int {
	n := e.m.countOwnerOf(p).Counters.keys + p.Counters.states
	if p.guard != nil {
		n += p.guard.sharedLimits
	}
	if p.inherited {
		n += e.m.regions.countEscrows(p.Name)
	}
	return int(n)
}

// checkLeases returns an error that wraps ErrExhausted unless a policy may take another lease under
// Settings.MaxLeases.
func (e *boundEngine) checkLeases(p *policyState) error {
	return e.checkPolicyRoom(boundLeases, bound.Owner(p.Name), 1, 0)
}

// checkPolicyRoom returns an error that wraps ErrExhausted unless owner may have n more records under a bound that is
// divided among policies. n may be 0 or negative. addedByOthers is the number of records that the same command adds for
// other owners, which the bound does not count yet.
func (e *boundEngine) checkPolicyRoom(id boundID, owner bound.Owner, n, addedByOthers int) error {
	u := &e.usage[id]
	if n <= 0 || n <= u.Room(e.limit(id)-addedByOthers, owner) {
		return nil
	}
	return e.refuse(id, policyOwner(string(owner)), u.Held(owner), u.Used())
}

// addLeases charges n leases to the named policy. n is negative if leases were removed.
func (e *boundEngine) addLeases(policy string, n int) {
	if n != 0 {
		e.usage[boundLeases].Add(bound.Owner(policy), n)
	}
}

// leasesOf returns the number of the holders of all ledgers of a policy.
func (e *boundEngine) leasesOf(p *policyState) int {
	return e.usage[boundLeases].Held(bound.Owner(p.Name))
}

// Bounds returns the use of each bound of the replicated state, or nil before Bootstrap. It takes time
// in proportion to the number of policies and callers.
func (m *Machine) Bounds() []bound.Status { return m.bounds.describe() }

func (e *boundEngine) describe() []bound.Status {
	if e.m.clusterID == "" {
		return nil
	}
	all := make([]bound.Status, boundTombstones)
	for id := range boundTombstones {
		all[id] = e.usage[id].Status(boundSpecs[id].name, e.limit(id))
	}
	for _, id := range [...]boundID{boundLeases, boundKeyRecords, boundDelegations, boundReferences} {
		all[id].Largest = policyOwner(string(all[id].Largest))
	}
	budgets := &all[boundBudgets]
	budgets.Used = e.m.countKeyRecords()
	for name, p := range cow.Sorted(e.m.policies) {
		if held := e.keyRecordsOf(p); held > budgets.LargestHeld {
			budgets.Largest, budgets.LargestHeld = policyOwner(name), held
		}
	}
	return all
}
