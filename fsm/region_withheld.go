package fsm

import (
	"fmt"
	"iter"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/policy"
)

// This file says how much the root withholds from its ledgers and allocators for the guaranteed
// minimums of regions, and whether there is room for more.

// withheldIn returns the credits that the root withholds in the window w of a key with a ledger of its own.
func (p *policyState) withheldIn(w escrow.Window) escrow.Credits {
	switch {
	case len(p.minimums) == 0 || !p.hasLedgers:
		return 0
	case p.handover.HasBillingDays(p.Cadence, w.Start):
		return p.withheldUntil(w.End, w.Start)
	}
	return p.minimums.In(w.Start)
}

// withheldUntil returns the credits that the root withholds at now in a key's window that ends at end.
func (p *policyState) withheldUntil(end, now clock.Millis) escrow.Credits {
	return p.minimums.Until(end, p.Cadence, p.handover.HasBillingDays(p.Cadence, now))
}

// sharedLimit returns the budget that the root divides among the tenants of a fair share at now.
func (p *policyState) sharedLimit(now clock.Millis) escrow.Credits {
	if len(p.minimums) == 0 {
		return p.Limit
	}
	return max(0, p.Limit-p.minimums.In(p.Cadence.At(now).Start))
}

// minimumsPerWindow returns how many of a region's minimums fall into one window of a key. Regions do not
// know billing days, so they count in calendar months, and a key's month may overlap two of those.
func (p *policyState) minimumsPerWindow(now clock.Millis) escrow.Credits {
	if p.handover.HasBillingDays(p.Cadence, now) {
		return 2
	}
	return 1
}

// poolMates yields the other policies that share the count of p. It yields nothing in a cluster without
// regions, and may run concurrently with itself.
func (e *regionEngine) poolMates(p *policyState) iter.Seq[*policyState] {
	if len(e.regions) == 0 && e.minimumGeneration == 0 {
		return func(func(*policyState) bool) {}
	}
	return e.m.otherMembers(p)
}

// withheldFromCount is like policyState.withheldIn, but includes the minimums of all policies that share the
// count of p. It may run concurrently with itself.
func (m *Machine) withheldFromCount(p *policyState, w escrow.Window) escrow.Credits {
	sum := p.withheldIn(w)
	if len(p.members) > 1 {
		sum = min(sum+m.withheldByPoolMates(p, w), escrow.MaxCredits)
	}
	return sum
}

// withheldByPoolMates returns the sum of policyState.withheldIn over the other policies that share the count of p.
func (m *Machine) withheldByPoolMates(p *policyState, w escrow.Window) (sum escrow.Credits) {
	for other := range m.otherMembers(p) {
		sum = min(sum+other.withheldIn(w), escrow.MaxCredits)
	}
	return sum
}

// sumMinimums returns the most credits of one key and window that regions may spend from their guaranteed
// minimums, in any window that has not ended. It includes the minimums of the policy's pool.
func (e *regionEngine) sumMinimums(p *policyState) escrow.Credits {
	sum := p.minimums.Sum(e.rootInputs(p))
	for other := range e.poolMates(p) {
		sum = min(sum+other.minimums.Sum(e.rootInputs(other)), escrow.MaxCredits)
	}
	return sum * p.minimumsPerWindow(e.m.now)
}

// roomForMinimums returns region.RootInputs.Room.
func (e *regionEngine) roomForMinimums(p *policyState) escrow.Credits {
	smallest, taken := e.m.keys.smallestLimit(p), escrow.Credits(0)
	for other := range e.poolMates(p) {
		if sum := other.minimums.Sum(e.rootInputs(other)); sum > 0 {
			smallest, taken = min(smallest, e.m.keys.smallestLimit(other)), min(taken+sum, escrow.MaxCredits)
		}
	}
	return smallest/p.minimumsPerWindow(e.m.now) - taken
}

// checkMayRedefine returns an error that wraps ErrRegion if the minimums of regions forbid replacing p by
// q, or deleting p if q is nil.
func (e *regionEngine) checkMayRedefine(p *policyState, q *policy.Policy) error {
	leavesPool := q == nil || poolOf(&p.Policy) != poolOf(q) || p.Cadence.Unit() != q.Cadence.Unit()
	if !leavesPool && keepsMinimums(&p.Policy, q) {
		return nil
	}
	if err := p.checkNoActiveMinimum(); err != nil {
		return err
	}
	if leavesPool && p.members != nil && !e.minimumsEnded(p) {
		for other := range e.poolMates(p) {
			return fmt.Errorf("%w: regions may have spent their guaranteed minimums under policy %q in the current window, and only that "+
				"policy withholds them from %q, which shares its budget: try again in the next window", ErrRegion, p.Name, other.Name)
		}
	}
	return nil
}

// A shortKeySearch finds the keys that have too little left for a new minimum, during one exchange.
type shortKeySearch struct {
	m *Machine
	// visited is the number of records in the tables that the searches have scanned.
	visited int
	// deferred is true if the latest search must wait for the next exchange.
	deferred bool
}

// takeDeferred reports whether the latest search was deferred, and forgets that.
func (s *shortKeySearch) takeDeferred() (deferred bool) {
	deferred, s.deferred = s.deferred, false
	return deferred
}

// find implements region.RootInputs.FindShortKeys.
func (s *shortKeySearch) find(p *policyState, n escrow.Credits) (keys region.KeySet, ok bool) {
	m := s.m
	if p.Kind == policy.FairShare { // The tenants share one minimum.
		return "", m.fair.canWithhold(p, n)
	}
	records := m.ledgers.countRecords()
	switch {
	case m.sketches.bytes(p.sketchID()) > 0:
		// Some usage may not be in the records that keysInUse lists.
		return "", false
	case m.countKeys(p) == 0:
		return "", true
	case records > m.maxScan():
		// The search would delay all other requests. The minimum begins with the next window instead.
		return "", false
	case s.visited+records > m.maxScan():
		s.deferred = true
		return "", false
	}
	s.visited += records
	return s.scan(p, n*p.minimumsPerWindow(m.now))
}

// scan returns the keys in use that have fewer than n credits which are neither spent, leased nor withheld.
func (s *shortKeySearch) scan(p *policyState, n escrow.Credits) (keys region.KeySet, ok bool) {
	smallestPlan := escrow.MaxCredits
	for _, size := range p.Plans.All() {
		smallestPlan = min(smallestPlan, size.CreditsOr(p.Limit))
	}
	var short []string
	counter := s.m.keyCounterOf(p)
	for key := range counter.keysInUse(p) { // any order: KeySetOf sorts the keys
		k := s.m.plainKey(p, []byte(key))
		u := counter.usageOf(p, k, s.m.now)
		left := u.Remaining - u.Leased
		if u.Limit > smallestPlan && k.limit.source != FromRecord {
			left -= u.Limit - smallestPlan // The key's requests may name that plan.
		}
		if left < n {
			short = append(short, key)
		}
		if len(short) > region.MaxKeySetLen {
			return "", false
		}
	}
	return region.KeySetOf(short), true
}
