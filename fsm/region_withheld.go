package fsm

import (
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/policy"
)

// This file says how much the root withholds from its ledgers and allocators for the guaranteed
// minimums of regions, and whether there is room for more.

// withheldIn returns the credits that the root withholds in the window w of a key with a ledger of its own.
func (p *policyState) withheldIn(w escrow.Window) escrow.Credits {
	if !p.hasLedgers {
		return 0
	}
	return p.minimums.In(w.Start)
}

// sharedLimit returns the budget that the root divides among the tenants of a fair share at now.
func (p *policyState) sharedLimit(now clock.Millis) escrow.Credits {
	if len(p.minimums) == 0 {
		return p.Limit
	}
	return max(0, p.Limit-p.minimums.In(p.Cadence.At(now).Start))
}

// checkSharedCounts returns an error that wraps ErrRegion if c makes a policy share its count although
// it has a guaranteed minimum, or had one in a window that has not ended. Only the policy after which a counter is named
// can be such a policy, because policy.Policy.Validate rejects the others.
func (e *regionEngine) checkSharedCounts(c Policies) error {
	if !e.m.involvesCounters(c) {
		return nil
	}
	pools := e.m.listPoolsAfter(c, false)
	hasMinimum := make(map[string]bool, len(c.Put))
	for i := range c.Put {
		hasMinimum[c.Put[i].Name] = c.Put[i].RegionMinimum > 0
	}
	for i := range c.Put {
		pool := poolOf(&c.Put[i])
		if _, hasOwner := slices.BinarySearch(pools[pool], pool.Counter); !hasOwner || !pool.isShared(pools[pool]) {
			continue
		}
		owner := e.m.lookUpPolicy([]byte(pool.Counter))
		configured, isPut := hasMinimum[pool.Counter]
		if configured || !isPut && owner.RegionMinimum > 0 || owner != nil && owner.members == nil && !e.minimumsEnded(owner) {
			return fmt.Errorf("%w: no other policy can have the counter %q while the policy of that name has a regionMinimum, "+
				"or regions have had one in its current window: remove one of the two settings", ErrRegion, pool.Counter)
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
	return s.scan(p, n)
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
		if u.Limit > smallestPlan && !k.limit.ignoresPlans {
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
