package fsm

import (
	"cmp"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/policy"
)

// Each window of a policy (policy.Windows) is counted under a derived policy, which has its own
// policyState, so that the engines need not know about windows. Derived policies are added, changed and
// deleted only together with their policy, and Machine.Policies does not list them. No request may
// name a derived policy. charge_merge.go decides the requests.
//
// A region also derives a policy from the fallback of each inherited policy. That policy is the region's own, and not inherited.
// region_fallback.go decides its requests.

// isListed reports whether p is a policy that an operator has applied and not deleted.
func (p *policyState) isListed() bool { return !p.deleted && originOf(&p.Policy) == "" }

// isLive reports whether p, which may be nil, is a policy that has not been deleted.
func (p *policyState) isLive() bool { return p != nil && !p.deleted }

// isInherited reports whether p, which may be nil, is a region's live copy of a policy of the root.
func (p *policyState) isInherited() bool { return p.isLive() && p.inherited }

// originOf returns the name of the policy from which p is derived, or "" if p is not derived.
func originOf(p *policy.Policy) string { return cmp.Or(p.WindowOf, p.FallbackOf) }

// derivedPolicies returns the policies that are derived from p. inherited is true if p comes from this region's parent.
func derivedPolicies(p *policy.Policy, inherited bool) []policy.Policy {
	all := p.WindowPolicies()
	if fallback, ok := p.FallbackPolicy(); ok && inherited {
		all = append(all, fallback)
	}
	return all
}

// fallbackOf returns the policy that is derived from the fallback of p, or nil. p may be nil, and lookUp is as for windowsOf.
func (p *policyState) fallbackOf(lookUp func(name []byte) *policyState) *policyState {
	if !p.isInherited() || p.Fallback == nil {
		return nil
	}
	return lookUp([]byte(p.Name + policy.FallbackSuffix))
}

// prepareWindows sets p.windows.
func (p *policyState) prepareWindows() {
	p.windows = nil
	for _, w := range p.Windows {
		p.windows = append(p.windows, []byte(p.Name+policy.WindowSeparator+w.Name))
	}
}

// windowsOf returns the policies that are derived from the windows of p. lookUp is state.lookUpPolicy or state.editPolicy.
func (p *policyState) windowsOf(lookUp func(name []byte) *policyState) (all []*policyState) {
	for _, name := range p.windows {
		// In a region, a policy of the root may have replaced the window of a local policy.
		if w := lookUp(name); w.isLive() && w.WindowOf == p.Name {
			all = append(all, w)
		}
	}
	return all
}

// recordOwnerOf returns the policy that has the key records for p: p itself, or the policy of which p is a window. It
// returns nil if that policy is gone.
func (s *state) recordOwnerOf(p *policyState) *policyState {
	if p.WindowOf == "" {
		return p
	}
	return s.lookUpPolicy([]byte(p.WindowOf))
}

// windowName returns the name that the derived policy p has among the windows of its policy.
func (p *policyState) windowName() string {
	return strings.TrimPrefix(strings.TrimPrefix(p.Name, p.WindowOf), policy.WindowSeparator)
}

// windowNamed returns the definition of one of p's further windows, or nil.
func (p *policyState) windowNamed(name string) *policy.Policy {
	for i := range p.Windows {
		if p.Windows[i].Name == name {
			return &p.Windows[i]
		}
	}
	return nil
}

// listWindows returns the names of p's further windows, for an error message.
func (p *policyState) listWindows() string {
	var names []string
	for i := range p.Windows {
		names = append(names, p.Windows[i].Name)
	}
	return cmp.Or(strings.Join(names, ", "), "none")
}

// unknownWindow returns the FieldError for a name that is not that of a further window of p.
func (p *policyState) unknownWindow(name string) error {
	return fieldError("window", abbreviate(name), "a further window of policy %q, which has: %s", p.Name, p.listWindows())
}

// withDerived returns c with the changes of derived policies that it implies. inherited is true if c comes from this region's parent.
func (m *Machine) withDerived(c Policies, inherited bool) Policies {
	var derived []policy.Policy
	changed := slices.Clone(c.Delete)
	put := make(map[string]bool, len(c.Put))
	for i := range c.Put {
		staysInherited := m.Inherits(c.Put[i].Name) // An operator may apply an inherited policy again, unchanged.
		derived = append(derived, derivedPolicies(&c.Put[i], inherited || staysInherited)...)
		changed, put[c.Put[i].Name] = append(changed, c.Put[i].Name), true
	}
	for i := range derived {
		put[derived[i].Name] = true
	}
	deleted := slices.Clone(c.Delete)
	for _, name := range changed {
		if p := m.lookUpPolicy([]byte(name)); p != nil {
			for _, w := range p.windowsOf(m.lookUpPolicy) {
				deleted = append(deleted, w.Name)
			}
			if fallback := p.fallbackOf(m.lookUpPolicy); fallback != nil {
				deleted = append(deleted, fallback.Name)
			}
		}
	}
	c.Put, c.Delete = slices.Concat(c.Put, derived), slices.DeleteFunc(deleted, func(name string) bool { return put[name] })
	return c
}

// checkWindowNames returns an error if, after c, a policy and a window would have the same name.
func (m *Machine) checkWindowNames(c Policies) error {
	changed := make(map[string]bool, len(c.Put)+len(c.Delete))
	for _, name := range c.Delete {
		changed[name] = true
	}
	for i := range c.Put {
		changed[c.Put[i].Name] = true
	}
	added := make(map[string]bool, len(c.Put))
	for _, q := range m.withDerived(c, false).Put {
		p := m.lookUpPolicy([]byte(q.Name))
		taken := p.isLive() && p.WindowOf != q.WindowOf && !changed[cmp.Or(p.WindowOf, p.Name)]
		if taken || added[q.Name] {
			return fieldError("put", q.Name, "another name: a policy and a window of another policy would both have this one")
		}
		added[q.Name] = true
	}
	return nil
}
