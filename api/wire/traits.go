package wire

import (
	"slices"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/policy"
)

// PolicyTraits describes p to an edge.
func PolicyTraits(p *policy.Policy) *tkcoordv1.PolicyTraits {
	t := &tkcoordv1.PolicyTraits{Leasable: p.GrantsLeases(), Paces: p.Rate.Name == policy.LeakyBucket}
	if !p.HasWindows() { // Otherwise a decision may describe any of the windows.
		t.WindowMs, t.RefillMs = int64(p.FixedWindowLength()), int64(p.RefillTime())
	}
	return t
}

// ItemTraits returns BatchResult.Policies for an item. find returns the traits of a policy, or nil if the
// policy is unknown.
func ItemTraits(item *tkcoordv1.BatchItem, find func(policy string) *tkcoordv1.PolicyTraits) []*tkcoordv1.PolicyTraits {
	check, first := item.GetCheck(), item.GetDebit().GetPolicy()
	if check != nil {
		first = check.Policy
	}
	all := append(make([]*tkcoordv1.PolicyTraits, 0, 1+len(check.GetAlso())), find(first))
	for _, p := range check.GetAlso() {
		all = append(all, find(p.Policy))
	}
	if slices.Contains(all, nil) {
		return nil
	}
	return all
}
