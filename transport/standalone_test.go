package transport

import (
	"errors"
	"testing"

	"github.com/hashicorp/raft"
)

// A cluster that was stopped while it grew has a member without a vote, which a standalone leader would never reach.
func TestMemberWithoutVotePreventsStandalone(t *testing.T) {
	conf := raft.Configuration{Servers: []raft.Server{{ID: "a", Suffrage: raft.Voter}}}
	if err := checkAlone("a", conf); err != nil {
		t.Errorf("the only member: got %v", err)
	}
	conf.Servers = append(conf.Servers, raft.Server{ID: "b", Suffrage: raft.Nonvoter})
	if err := checkAlone("a", conf); !errors.Is(err, ErrHasOtherMembers) {
		t.Errorf("beside a member without a vote: got %v, want %v", err, ErrHasOtherMembers)
	}
}
