package fsm

import (
	"cmp"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// A new limit, plan or pattern leaves the keys of a policy at their homes, which apply it when they have copied it. Any
// change of how the keys are counted makes their delegations outdated. A home stops using such a delegation as soon as it
// learns of the change, and the root recalls it. The root keeps to its half until the return, because a home that is cut
// off goes on under the old definition.

// policyDelegation is the part of a policy's state that concerns delegated keys.
type policyDelegation struct {
	// countsFrom is the lowest version of the delegations whose usage still counts, and calendarFrom is that of the
	// delegations whose windows follow the policy's calendar. Both change only while the policy has delegations.
	countsFrom, calendarFrom versionStamp
	// crowdedUntil is the time, on the cluster clock, until which the policy is crowded; see Machine.markCrowded.
	crowdedUntil clock.Millis
	// homesAwaitedAt is the latest time, on the cluster clock, at which this recovered root has found that homes may still
	// decide keys that the lost root had delegated, or 0. See delegation_recovery.go.
	homesAwaitedAt clock.Millis
}

// mayDelegate reports whether keys of the policy p, which may be nil, can be at a home.
func (p *policyState) mayDelegate() bool {
	if p == nil || !p.isListed() {
		return false
	}
	isPooled := len(p.members) > 1
	return p.Delegates() && !isPooled
}

// markCrowded records that the named policy has had no room for a delegation. While a policy is crowded, homes return its idle keys
// early, regions ask only for keys that stay in use, and the root forgets returned keys early.
func (m *Machine) markCrowded(policyName string) {
	if p := m.editPolicy([]byte(policyName)); p != nil {
		p.crowdedUntil = m.after(crowdedIdleAfter)
	}
}

// isCrowded reports whether the policy p, which may be nil, is crowded.
func (m *Machine) isCrowded(p *policyState) bool { return p != nil && m.now < p.crowdedUntil }

// SuitsHomes reports whether keys can get homes under the limits that p, its plans and its patterns define. It ignores the records of
// single keys, and assumes that no other policy shares the counter of p.
func SuitsHomes(p *policy.Policy) bool {
	limits := []escrow.Credits{p.MostUnitsAtOnce()}
	for i := range p.Windows {
		if w := &p.Windows[i]; !w.Shadow || p.Shadow {
			limits = append(limits, w.MostUnitsAtOnce())
		}
	}
	return p.Delegates() && areWorthHalving(limits, 1)
}

// areWorthHalving reports whether the limits of a key are large enough for a home, if its requests have the given cost.
// limits must not be empty.
func areWorthHalving(limits []escrow.Credits, cost escrow.Credits) bool {
	return slices.Min(limits) >= minFreeRequests*cost && slices.Max(limits) >= MinDelegatedRequests*cost
}

// hasHalves reports whether a half can bound the requests of the policy or window. If a policy becomes one for which that is
// false, it forgets its usage and ignores its delegations.
func (p *policyState) hasHalves() bool {
	if p.deleted {
		return false
	}
	return p.hasLedgers || (p.rate != nil && p.Strategy != policy.LeakyBucket)
}

// limitsOf returns the policy followed by its further windows. lookUp is state.lookUpPolicy or state.editPolicy.
func (p *policyState) limitsOf(lookUp func(name []byte) *policyState) []*policyState {
	return append([]*policyState{p}, p.windowsOf(lookUp)...)
}

// outdateDelegations records a change of the policy p, if it has delegations.
func (m *Machine) outdateDelegations(p *policyState, before *policy.Policy) {
	if m.bounds.delegationsOf(cmp.Or(p.WindowOf, p.Name)) == 0 {
		return
	}
	if p.deleted || revokesWindows(before, &p.Policy) || before.Rate.Name != p.Rate.Name {
		p.countsFrom = m.nextVersion()
	}
	if before.Cadence != p.Cadence {
		p.calendarFrom = m.nextVersion()
	}
	m.review.begin()
}

// isCurrentDelegation reports whether the policy p, which may be nil, still counts as it did at the given version, when it had
// the given number of limits. It may run concurrently with itself.
func (m *Machine) isCurrentDelegation(p *policyState, version versionStamp, limits int) bool {
	isOutdated := func(q *policyState) bool { return version < max(q.countsFrom, q.calendarFrom) }
	if !p.mayDelegate() || isOutdated(p) {
		return false
	}
	windows := p.windowsOf(m.lookUpPolicy)
	return limits == 1+len(windows) && !slices.ContainsFunc(windows, isOutdated)
}

// countForgottenKeys sets plannedChange.delegatedKeys. It visits the table at most once, however many changes there are.
func (e *delegationEngine) countForgottenKeys(changes []plannedChange) {
	byPolicy := make(map[string][]*plannedChange)
	for i := range changes {
		if c := &changes[i]; c.forgetsUsage && c.before.hasHalves() {
			name := c.before.delegatedName()
			byPolicy[name] = append(byPolicy[name], c)
		}
	}
	if len(byPolicy) == 0 {
		return
	}
	for _, d := range cow.All(e.table) { // any order: the results are counts
		for _, c := range byPolicy[d.policy] {
			if d.isActive() && d.version >= c.before.countsFrom {
				c.delegatedKeys++
			}
		}
	}
}

// appendPolicyDelegation appends d as an optional field.
func appendPolicyDelegation(b []byte, tag fieldTag, d *policyDelegation) []byte {
	if *d == (policyDelegation{}) {
		return b
	}
	return appendNumbers(appendNumbers(appendFlagField(b, tag, true), d.countsFrom, d.calendarFrom), d.crowdedUntil, d.homesAwaitedAt)
}

func (r *reader) policyDelegation(tag fieldTag) policyDelegation {
	if !r.hasField(tag) {
		return policyDelegation{}
	}
	return policyDelegation{r.versionStamp(), r.versionStamp(), r.millis(), r.millis()}
}
