package fsm

import (
	"maps"
	"slices"

	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// checkBalances returns a FieldError if, after c, a policy of this cluster would name a balance that cannot pay for it. It checks only
// the pairs of which c changes a policy.
func (m *Machine) checkBalances(c Policies) error {
	changed := make(map[string]*policy.Policy, len(c.Put)+len(c.Delete)) // nil for a deleted policy
	for _, name := range c.Delete {
		changed[name] = nil
	}
	for i := range c.Put {
		changed[c.Put[i].Name] = &c.Put[i]
	}
	after := func(name string) *policy.Policy {
		q, isChanged := changed[name]
		if p := m.lookUpPolicy([]byte(name)); !isChanged && p != nil && p.isListed() {
			return &p.Policy
		}
		return q
	}
	concerned := slices.Sorted(maps.Keys(changed))
	for _, name := range slices.Clone(concerned) {
		if p := m.lookUpPolicy([]byte(name)); p != nil {
			concerned = append(concerned, p.drawers...)
		}
	}
	for _, name := range concerned {
		p := after(name)
		if p == nil || p.Then == "" || m.Inherits(name) {
			continue
		}
		if m.Inherits(p.Then) {
			return fieldError("then", p.Then, "a local balance in the local policy %q, because one command charges both", name)
		}
		if err := p.CheckBalance(after(p.Then)); err != nil {
			return fieldError("then", p.Then, "a prepaid balance that can pay for policy %q: %v", name, err)
		}
	}
	return nil
}

// rebuildDrawers recomputes policyState.drawers.
func (m *Machine) rebuildDrawers() {
	byCount := make(map[uint32][]string)
	for name, p := range cow.All(m.policies) { // any order: the lists are sorted below
		if p.Then == "" || p.deleted || p.inherited {
			continue
		}
		if balance := m.lookUpPolicy([]byte(p.Then)); balance.isLive() {
			byCount[balance.id] = append(byCount[balance.id], name)
		}
	}
	for _, names := range byCount { // any order: each list is sorted separately
		slices.Sort(names)
	}
	isStale := func(p *policyState) bool { return !slices.Equal(p.drawers, byCount[p.id]) }
	cow.EditIf(m.policies, isStale, func(p *policyState) { p.drawers = byCount[p.id] })
}
