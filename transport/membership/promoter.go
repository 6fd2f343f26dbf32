package membership

import (
	"slices"
	"time"

	"github.com/hashicorp/raft"
	autopilot "github.com/hashicorp/raft-autopilot"
)

// A promoter is autopilot's stable promoter with four differences:
//
//   - it keeps the number of voters odd and within maxVoters. With one voter
//     more a commit needs one answer more, and no more voters may fail. The
//     server left over is a spare, with all the data;
//   - a server that replaces one with a lost disk becomes a voter, whatever their
//     number;
//   - a server must be stable for the whole time also under a new leader, where
//     autopilot asks for none;
//   - it removes one dead server at a time, non-voters first.
//
// It never demotes.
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
	var back, spare []raft.ServerID
	for id, srv := range s.Servers {
		switch {
		case srv.State != autopilot.RaftNonVoter || !srv.Health.IsStable(now, c.ServerStabilizationTime):
		case slices.Contains(replacements, id):
			back = append(back, id)
		default:
			spare = append(spare, id)
		}
	}
	slices.Sort(back)
	slices.Sort(spare)
	return autopilot.RaftChanges{Promotions: append(back, spare[:promotions(seats, len(spare), p.maxVoters)]...)}
}

// promotions returns how many of the candidates become voters beside those that
// there are: as many as make the largest odd number that is not above most.
func promotions(voters, candidates, maxVoters int) int {
	target := min(voters+candidates, maxVoters)
	if target%2 == 0 {
		target--
	}
	return max(0, target-voters)
}

// FilterFailedServerRemovals implements autopilot.Promoter. Servers that the
// delegate does not know are in neither of its lists, see KnownServers.
func (promoter) FilterFailedServerRemovals(_ *autopilot.Config, _ *autopilot.State, f *autopilot.FailedServers) *autopilot.FailedServers {
	one := &autopilot.FailedServers{}
	if len(f.FailedNonVoters) > 0 {
		one.FailedNonVoters = f.FailedNonVoters[:1]
	} else if len(f.FailedVoters) > 0 {
		one.FailedVoters = f.FailedVoters[:1]
	}
	return one
}
