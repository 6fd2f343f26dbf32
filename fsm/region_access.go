package fsm

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/policyset"
	"github.com/tkcoord/tkcoord/policy"
)

// maxRegionPolicies bounds the names in RegionAccess.Policies.
const maxRegionPolicies = 256

// A RegionAccess says what a region may do at its parent. The zero value allows what the role edge may do under all policies, and
// lets the region be the home of keys. The state machine enforces it for exchanges, and package guard for forwarded calls.
type RegionAccess struct {
	// Policies has the policies that the region may use. It is never modified.
	Policies policyset.Set
	// MayChangeKeys is true if the region may also change the keys of those policies, as the role support may.
	MayChangeKeys bool
}

func (a RegionAccess) String() string {
	text := "may use " + cmp.Or(strings.Join(a.Policies, ", "), "all policies")
	if a.MayChangeKeys {
		text += ", and its staff may change keys"
	}
	return text
}

// mayUse reports whether the region may use p, which is a policy, one of its windows, or nil.
func (a *RegionAccess) mayUse(p *policyState) bool {
	if len(a.Policies) == 0 {
		return true
	}
	return p != nil && a.Policies.Contains(cmp.Or(p.WindowOf, p.Name))
}

// AccessOf returns what the named region may do. ok is false if this cluster has no such region.
func (s *state) AccessOf(region string) (_ RegionAccess, ok bool) {
	if r := s.regionNamed(region); r != nil {
		return r.Access, true
	}
	return RegionAccess{}, false
}

// IsVisibleTo reports whether the named region gets a copy of the named policy.
func (m *Machine) IsVisibleTo(region, policyName string) bool {
	r, p := m.regionNamed(region), m.lookUpPolicy([]byte(policyName))
	return r != nil && p != nil && r.Access.mayUse(p)
}

// checkRegionPolicies returns an error unless names is a valid ChangeRegion.Policies.
func checkRegionPolicies(names []string) error {
	isInvalid := func(name string) bool {
		parsed, err := policyset.ParseName(name)
		return err != nil || parsed != name
	}
	if len(names) > maxRegionPolicies || slices.ContainsFunc(names, isInvalid) {
		const want = "at most %d names of policies, each of 1 to %d bytes, without spaces around it and with a * only at its end"
		return fieldError("policies", abbreviate(fmt.Sprintf("%q", names)), want, maxRegionPolicies, policy.MaxNameLen)
	}
	return nil
}

// changeAccess applies the access that an AddRegion command sets to r.
func (e *regionEngine) changeAccess(r *RegionState, c *ChangeRegion) {
	before := r.Access
	if c.MayChangeKeys != nil {
		r.Access.MayChangeKeys = *c.MayChangeKeys
	}
	if slices.Contains(c.Policies, "*") {
		r.Access.Policies = nil
	} else if len(c.Policies) > 0 {
		r.Access.Policies = c.Policies
	}
	if r.ClusterID == "" {
		return
	}
	var changed []string
	losesPolicy := false
	for name, p := range cow.Sorted(e.m.policies) {
		if p.isListed() && before.mayUse(p) != r.Access.mayUse(p) {
			changed, losesPolicy = append(changed, name), losesPolicy || before.mayUse(p)
		}
	}
	if losesPolicy {
		// The region will forget its credits under the policy. If it got the policy back in the same session, it would take
		// those credits for new ones. The end of the session also recalls the region's keys.
		e.m.sessions.end(RegionEdgeID(r.Name))
		e.m.review.begin()
	}
	if len(changed) > 0 { // A region copies the policies whenever their version changes.
		e.m.outcome.ChangedPolicies = append(e.m.outcome.ChangedPolicies, changed...)
		e.m.history.addVersion(1, nil, e.hasParent())
	}
}

// These are the optional fields with the access of a RegionState or a ChangeRegion.
const (
	tagAccessPolicies fieldTag = iota + 1
	tagAccessAllowsKeyChanges
	tagAccessForbidsKeyChanges // only in a ChangeRegion
)

func appendRegionAccess(b []byte, a RegionAccess) []byte {
	if len(a.Policies) > 0 {
		b = appendStrings(appendFlagField(b, tagAccessPolicies, true), a.Policies)
	}
	return appendFlagField(b, tagAccessAllowsKeyChanges, a.MayChangeKeys)
}

func (r *reader) regionAccess() (a RegionAccess) {
	if r.hasField(tagAccessPolicies) {
		a.Policies = readList(r, maxRegionPolicies, (*reader).policyName)
		if len(a.Policies) == 0 {
			r.fail("a region has an empty list of policies")
		}
	}
	a.MayChangeKeys = r.hasField(tagAccessAllowsKeyChanges)
	return a
}
