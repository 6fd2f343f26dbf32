package wire

import (
	"slices"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
)

// PolicyTraits describes p to an edge.
func PolicyTraits(p *policy.Policy) *tkcoordv1.PolicyTraits {
	t := &tkcoordv1.PolicyTraits{Leasable: p.GrantsLeases()}
	if f := p.Fallback; f != nil {
		t.FallbackWindowMs = int64(f.FixedWindowLength())
	}
	if !p.HasWindows() { // Otherwise a decision may describe any of the windows.
		t.WindowMs, t.RefillMs = int64(p.FixedWindowLength()), int64(p.RefillTime())
		return t
	}
	t.WindowMsByName = map[string]int64{"": int64(p.FixedWindowLength())}
	for i := range p.Windows {
		t.WindowMsByName[p.Windows[i].Name] = int64(p.Windows[i].FixedWindowLength())
	}
	return t
}

// TraitsOfParts returns ChargeResponse.Policies. find returns the traits of a policy, or nil if the
// policy is unknown.
func TraitsOfParts(parts []fsm.Part, find func(policy string) *tkcoordv1.PolicyTraits) []*tkcoordv1.PolicyTraits {
	all := make([]*tkcoordv1.PolicyTraits, len(parts))
	for i := range parts {
		all[i] = find(parts[i].Policy)
	}
	if slices.Contains(all, nil) {
		return nil
	}
	return all
}
