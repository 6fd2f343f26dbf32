package membership

import (
	"slices"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	autopilot "github.com/hashicorp/raft-autopilot"
)

func TestOnlyStableServersArePromoted(t *testing.T) {
	for _, tc := range []struct {
		suffrage      raft.ServerSuffrage
		since         time.Duration
		healthy, want bool
	}{
		{raft.Nonvoter, 2 * time.Hour, true, true}, {raft.Nonvoter, 2 * time.Hour, false, false}, {raft.Nonvoter, time.Minute, true, false},
		{raft.Voter, time.Minute, true, true}, {raft.Voter, 2 * time.Hour, false, false},
	} {
		state := &autopilot.ServerState{Health: autopilot.ServerHealth{Healthy: tc.healthy, StableSince: time.Now().Add(-tc.since)}}
		if isDependable(raft.Server{Suffrage: tc.suffrage}, state, time.Hour) != tc.want {
			t.Errorf("%+v: got the opposite", tc)
		}
	}
}

func TestPromoterRemovesOne(t *testing.T) {
	a, b, c := &autopilot.Server{ID: "a"}, &autopilot.Server{ID: "b"}, &autopilot.Server{ID: "c"}
	f := &autopilot.FailedServers{
		StaleNonVoters: []raft.ServerID{"x"}, StaleVoters: []raft.ServerID{"y"},
		FailedNonVoters: []*autopilot.Server{c}, FailedVoters: []*autopilot.Server{a, b},
	}
	got := promoter{}.FilterFailedServerRemovals(nil, nil, f)
	if !slices.Equal(got.FailedNonVoters, []*autopilot.Server{c}) || got.FailedVoters != nil || got.StaleVoters != nil ||
		got.StaleNonVoters != nil {
		t.Errorf("removes %+v, want c", got)
	}
	f.FailedNonVoters = nil
	got = promoter{}.FilterFailedServerRemovals(nil, nil, f)
	if !slices.Equal(got.FailedVoters, []*autopilot.Server{a}) {
		t.Errorf("removes %+v, want a", got)
	}
}
