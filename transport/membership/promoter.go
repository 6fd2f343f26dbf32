package membership

import (
	"slices"
	"time"

	"github.com/hashicorp/raft"
	autopilot "github.com/hashicorp/raft-autopilot"
)

// A promoter is autopilot's stable promoter with four differences:
//
//   - It keeps the number of voters odd and at most maxVoters. An even number needs a larger quorum
//     than the odd number below it, and tolerates no more failures. A server that is left over
//     stays a non-voter with all the data, called a spare.
//   - It promotes the replacement of a voter that lost its disk, regardless of the number of
//     voters.
//   - It requires the full stabilization time even under a new leader, when autopilot would waive
//     it.
//   - It removes one dead server at a time, non-voters first.
//
// It never demotes a voter.
type promoter struct {
	autopilot.Promoter
	maxVoters int
}

// CalculatePromotionsAndDemotions implements autopilot.Promoter.
func (p promoter) CalculatePromotionsAndDemotions(c *autopilot.Config, s *autopilot.State) autopilot.RaftChanges {
	var conf raft.Configuration
	for id, srv := range s.Servers {
		r := raft.Server{ID: id, Address: srv.Server.Address, Suffrage: raft.Nonvoter}
		if srv.HasVotingRights() {
			r.Suffrage = raft.Voter
		}
		conf.Servers = append(conf.Servers, r)
	}
	seats, replacements := voterSeats(conf)
	now := time.Now()
	var stableReplacements, spare []raft.ServerID
	for id, srv := range s.Servers {
		switch {
		case srv.State != autopilot.RaftNonVoter || !srv.Health.IsStable(now, c.ServerStabilizationTime):
		case slices.Contains(replacements, id):
			stableReplacements = append(stableReplacements, id)
		default:
			spare = append(spare, id)
		}
	}
	slices.Sort(stableReplacements)
	slices.Sort(spare)
	return autopilot.RaftChanges{Promotions: append(stableReplacements, spare[:promotions(seats, len(spare), p.maxVoters)]...)}
}

// promotions returns how many of the candidates should be promoted, so that the number of voters
// becomes the largest possible odd number that does not exceed maxVoters.
func promotions(voters, candidates, maxVoters int) int {
	target := min(voters+candidates, maxVoters)
	if target%2 == 0 {
		target--
	}
	return max(0, target-voters)
}

// FilterFailedServerRemovals implements autopilot.Promoter. It selects at most one failed server.
// It can ignore autopilot's stale servers, because KnownServers lists every server.
func (promoter) FilterFailedServerRemovals(_ *autopilot.Config, _ *autopilot.State, f *autopilot.FailedServers) *autopilot.FailedServers {
	one := &autopilot.FailedServers{}
	if len(f.FailedNonVoters) > 0 {
		one.FailedNonVoters = f.FailedNonVoters[:1]
	} else if len(f.FailedVoters) > 0 {
		one.FailedVoters = f.FailedVoters[:1]
	}
	return one
}
