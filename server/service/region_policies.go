package service

import (
	"slices"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy/policyproto"
)

// PoliciesOfRegion returns those policies of the root cluster that the named region may use.
func (s *Services) PoliciesOfRegion(region string) *tkcoordv1.RegionPoliciesResponse {
	s.catalog.Refresh()
	current, root := s.catalog.Current(), s.router.ParentState().Owner == ""
	res := &tkcoordv1.RegionPoliciesResponse{ClusterId: s.node.Replica().Notice().ClusterID, Version: current.Version}
	// NB: A change of the region's access changes the version too, so the access must not be read before the catalog.
	isVisible := make(map[string]bool, len(current.All))
	s.node.Replica().Query(func(m *fsm.Machine) {
		for _, e := range current.All {
			belongsToRoot := root || e.IsInherited
			isVisible[e.Name] = belongsToRoot && m.IsVisibleTo(region, e.Name)
		}
	})
	for _, e := range current.All {
		if isVisible[e.Name] {
			res.Policies = append(res.Policies, policyproto.ToProto(e.Policy))
		}
	}
	res.Holds = slices.DeleteFunc(currentHolds(s.node, nil), func(h *tkcoordv1.RecoveryHold) bool { return !isVisible[h.Policy] })
	return res
}
