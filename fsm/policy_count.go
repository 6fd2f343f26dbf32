package fsm

import (
	"fmt"

	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// maxPolicyRecords bounds the table of policies, in which a deleted policy stays until its windows have
// ended. It leaves room to replace all policies several times within one window.
const maxPolicyRecords = 5 * policy.MaxPolicies

// checkPolicyCount returns an error if there would be too many policies after c, which must include
// the changes of derived policies. A region's own policies and those that it inherits are counted
// separately, so that its own cannot keep it from copying the root's. inherited says to which c belongs.
// Fallbacks are not counted, because the root has accepted their policies without them.
func (m *Machine) checkPolicyCount(c Policies, inherited bool) error {
	if m.policies.Len()+len(c.Put) <= policy.MaxPolicies {
		return nil
	}
	counts := func(p *policyState) bool {
		return p.isLive() && p.inherited == inherited && p.FallbackOf == ""
	}
	live, records := 0, m.policies.Len()
	for _, p := range cow.Sorted(m.policies) {
		if counts(p) {
			live++
		}
	}
	for _, name := range c.Delete {
		if counts(m.lookUpPolicy([]byte(name))) {
			live--
		}
	}
	for i := range c.Put {
		p := m.lookUpPolicy([]byte(c.Put[i].Name))
		if !counts(p) && c.Put[i].FallbackOf == "" {
			live++
		}
		if p == nil {
			records++
		}
	}
	switch {
	case live > policy.MaxPolicies:
		return fmt.Errorf("put: %d policies in all, at most %d are allowed: %w", live, policy.MaxPolicies, ErrExhausted)
	case records > maxPolicyRecords:
		return fmt.Errorf("put: %d policies, including the deleted ones whose windows have not ended; at most %d are allowed: %w",
			records, maxPolicyRecords, ErrExhausted)
	}
	return nil
}
