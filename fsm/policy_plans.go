package fsm

import (
	"slices"

	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// This file relates dependent policies to the sources of their plans, and checks changes of them. keys_shared.go applies the records.

// planSourceOf returns the source of the dependent policy or window p for reading. It returns nil for any other p, which may be nil.
func (s *state) planSourceOf(p *policyState) *policyState {
	if p == nil || !p.IsDependent() {
		return nil
	}
	// In a region, a local policy may have the name of a source that the root withholds, and the root may have replaced a local source.
	if source := s.lookUpPolicy([]byte(p.PlansFrom)); source != nil && source.inherited == p.inherited {
		return source
	}
	return nil
}

// recordStoresOf returns the policies whose key records apply under the policy or window p: recordOwnerOf, and then its source of plans.
// Each may be nil.
func (s *state) recordStoresOf(p *policyState) [2]*policyState {
	return [...]*policyState{s.recordOwnerOf(p), s.planSourceOf(p)}
}

// dependentsOf returns the policies that depend on p. lookUp is state.lookUpPolicy or state.editPolicy.
func (p *policyState) dependentsOf(lookUp func(name []byte) *policyState) []*policyState {
	all := make([]*policyState, len(p.dependents))
	for i, name := range p.dependents {
		all[i] = lookUp([]byte(name))
	}
	return all
}

// dependentLimitsOf returns the policies that depend on p, together with their further windows, for reading.
func (s *state) dependentLimitsOf(p *policyState) (all []*policyState) {
	for _, q := range p.dependentsOf(s.lookUpPolicy) {
		all = append(all, q.limitsOf(s.lookUpPolicy)...)
	}
	return all
}

// limitsWithRecordsOf returns all policies and windows under which the key records of the policy p apply, for reading.
func (s *state) limitsWithRecordsOf(p *policyState) []*policyState {
	return append(p.limitsOf(s.lookUpPolicy), s.dependentLimitsOf(p)...)
}

// rebuildDependents recomputes policyState.dependents.
func (m *Machine) rebuildDependents() {
	bySource := make(map[string][]string)
	for name, p := range cow.All(m.policies) { // any order: the lists are sorted below
		if p.isListed() && m.planSourceOf(p) != nil {
			bySource[p.PlansFrom] = append(bySource[p.PlansFrom], name)
		}
	}
	for _, names := range bySource { // any order: each list is sorted separately
		slices.Sort(names)
	}
	isStale := func(p *policyState) bool { return !slices.Equal(p.dependents, bySource[p.Name]) }
	cow.EditIf(m.policies, isStale, func(p *policyState) { p.dependents = bySource[p.Name] })
}

// changesPlanSource reports whether another policy stores the plans after a change of a policy or a window.
func changesPlanSource(before, after *policy.Policy) bool {
	return before.PlanSource() != after.PlanSource()
}

// checkPlanSources returns a FieldError if, after c, a policy of this cluster would not suit its source. It checks only the pairs of which
// c changes a policy.
func (m *Machine) checkPlanSources(c Policies) error {
	after := m.definitionsAfter(c)
	dependents := make(map[string]map[string]bool) // by source
	for _, name := range after.changedAnd(func(p *policyState) []string { return p.dependents }) {
		p := after.lookUp(name)
		if p == nil || !p.IsDependent() || m.Inherits(name) {
			continue
		}
		if m.Inherits(p.PlansFrom) {
			const want = "a local policy in the local policy %q, because only the root has the records of its policies"
			return fieldError("plansFrom", p.PlansFrom, want, name)
		}
		if err := p.CheckPlanSource(after.lookUp(p.PlansFrom)); err != nil {
			return fieldError("plansFrom", p.PlansFrom, "a policy that can store the plans of policy %q: %v", name, err)
		}
		if dependents[p.PlansFrom] == nil {
			dependents[p.PlansFrom] = after.remainingDependentsOf(p.PlansFrom)
		}
		dependents[p.PlansFrom][name] = true
		if len(dependents[p.PlansFrom]) > policy.MaxDependents {
			return fieldError("plansFrom", p.PlansFrom, "at most %d policies that take their plans from one policy", policy.MaxDependents)
		}
	}
	return nil
}

// remainingDependentsOf returns the set of the present dependents of the named policy that the change leaves alone.
func (d definitions) remainingDependentsOf(name string) map[string]bool {
	remaining := make(map[string]bool)
	if source := d.m.lookUpPolicy([]byte(name)); source != nil {
		for _, dependent := range source.dependents {
			if _, isChanged := d.changed[dependent]; !isChanged {
				remaining[dependent] = true
			}
		}
	}
	return remaining
}

// checkPlanNames returns a FieldError if c lets a policy reuse the name of a plan by mistake; see policy.ReusedPlans.
func (m *Machine) checkPlanNames(c Policies) error {
	if !slices.ContainsFunc(c.Put, func(p policy.Policy) bool { return p.PlansFrom == "" && len(p.Plans) > 0 }) {
		return nil
	}
	before, after := m.definitionsAfter(Policies{}), m.definitionsAfter(c)
	var all []*policy.Policy
	for name, p := range cow.Sorted(m.policies) {
		if _, isChanged := after.changed[name]; p.isListed() && !isChanged {
			all = append(all, &p.Policy)
		}
	}
	for i := range c.Put {
		all = append(all, &c.Put[i])
	}
	for reused := range policy.ReusedPlans(all, before.lookUp) {
		if c.IsConfined && after.changed[reused.Other] == nil {
			reused.Other = ""
		}
		return fieldError("put", reused.Policy, "a policy with plansFrom: %v", reused)
	}
	return nil
}
