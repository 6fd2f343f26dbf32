package membership

import autopilot "github.com/hashicorp/raft-autopilot"

// A promoter is autopilot's stable promoter with two differences. It changes no vote, because
// autopilot would plan from an outdated configuration; see Controller.adjustVotes. And it removes one
// dead server at a time, non-voters first.
type promoter struct{ autopilot.Promoter }

// CalculatePromotionsAndDemotions implements autopilot.Promoter.
func (promoter) CalculatePromotionsAndDemotions(*autopilot.Config, *autopilot.State) autopilot.RaftChanges {
	return autopilot.RaftChanges{}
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
