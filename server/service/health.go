package service

import (
	"slices"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/health"
)

// Health returns all conditions of the node and its cluster.
func (s *Services) Health() health.Report {
	f := s.router.HealthFacts()
	s.addFileFacts(&f)
	f.ParentMismatch, f.MemoryBytes = s.node.ParentMismatch(), s.node.MemoryBytes()
	f.Members, f.JoinRefusals = len(s.node.Members()), s.node.JoinRefusals()
	s.addJournalFacts(&f)
	holds, count := longestHolds(s.node)
	f.Holds, f.UnlistedHolds = holds, count-int64(len(holds))
	isAccepted, isRootOfRegions, now := false, false, s.node.ClusterTime()
	s.node.Replica().Query(func(m *fsm.Machine) {
		f.ParentUnreachable, isAccepted = m.Parent().Unreachable, m.Position().AcceptedBy != 0
		isRootOfRegions = m.Position().IsRootOfRegions
		f.State = wire.StateUsageToProto(m.StateUsage())
		for _, a := range m.Alarms() {
			f.Alarms = append(f.Alarms, wire.AlarmToProto(a))
		}
		for _, r := range m.Applicants() {
			f.Applicants = append(f.Applicants, r.Name)
		}
		for _, r := range m.Regions() {
			if r.MayHoldLostKeys {
				f.AwaitedRegions = append(f.AwaitedRegions, r.Name)
			}
			if len(r.LiveClaims(now)) > 0 {
				f.ClaimedRegions = append(f.ClaimedRegions, r.Name)
			}
		}
	})
	if isRootOfRegions {
		f.RootSurvival = s.node.SiteSurvival()
	}
	f.Applicants = slices.Compact(slices.Sorted(slices.Values(f.Applicants)))
	// Only the leader makes exchanges with the parent.
	isJoining := s.cfg.Parent != nil && !isAccepted
	if l, _ := s.node.Leader(); isJoining && l.ID == s.node.ID() {
		var p tkcoordv1.ParentStatus
		s.cfg.Parent.Describe(&p)
		f.ParentJoinProblem = p.Problem
	}
	return health.Derive(&f)
}

// ServiceHealth returns the conditions that decide whether the node is ready and deciding. It is much
// cheaper than Health, and meant for probes.
func (s *Services) ServiceHealth() health.Report { return s.router.DeriveHealth() }

// NodeState tells a client whether to send its requests to this node. From best to worst, it is "leader", "follower",
// "draining" or "unavailable". A draining node asks for no traffic, but still has requests decided. NodeState is cheap
// enough to be called for each request.
func (s *Services) NodeState() string {
	if !s.router.KnowsLeader() {
		return "unavailable"
	}
	report := s.router.RecentHealth()
	if !report.IsReady() && !report.IsDeciding() { // An old report would keep clients waiting after a restart or an election.
		report = s.router.DeriveHealth()
	}
	switch {
	case !report.IsReady() && !report.IsDeciding():
		return "unavailable"
	case s.node.IsStopping(), !report.IsReady():
		return "draining"
	case s.node.IsLeading():
		return "leader"
	}
	return "follower"
}
