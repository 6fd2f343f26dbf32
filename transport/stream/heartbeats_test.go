package stream

import (
	"testing"
	"time"

	"github.com/hashicorp/raft"
)

// A fixedState is a Raft in term 2.
type fixedState raft.RaftState

func (fixedState) AppliedIndex() uint64    { return 0 }
func (fixedState) CommitIndex() uint64     { return 0 }
func (fixedState) CurrentTerm() uint64     { return 2 }
func (s fixedState) State() raft.RaftState { return raft.RaftState(s) }

// Only Raft's main loop may change the node's term or state.
func TestHeartbeatsThatChangeTheStateGoToTheMainLoop(t *testing.T) {
	for _, c := range []struct {
		state    raft.RaftState
		term     uint64
		wantFast bool
	}{
		{raft.Follower, 2, true},
		{raft.Follower, 3, false},
		{raft.Candidate, 2, false},
		{raft.Leader, 3, false},
	} {
		trans := &Transport{inbound: make(chan raft.RPC, 1)}
		trans.Attach(fixedState(c.state))
		fast := false
		trans.dispatchHeartbeat(raft.RPC{Command: &raft.AppendEntriesRequest{Term: c.term}}, func(raft.RPC) { fast = true })
		if queued := len(trans.inbound) == 1; fast != c.wantFast || queued == c.wantFast {
			t.Errorf("%v in term 2, heartbeat of term %d: handled at once %t, queued %t", c.state, c.term, fast, queued)
		}
	}
}

func TestNoHeartbeatOutlivesDetach(t *testing.T) {
	trans := &Transport{inbound: make(chan raft.RPC, 1)}
	trans.Attach(fixedState(raft.Follower))
	heartbeat := raft.RPC{Command: &raft.AppendEntriesRequest{Term: 2}}
	detached := make(chan struct{})
	trans.dispatchHeartbeat(heartbeat, func(raft.RPC) {
		go func() {
			trans.Detach()
			close(detached)
		}()
		select {
		case <-detached:
			t.Error("Detach returned while Raft was handling a heartbeat")
		case <-time.After(50 * time.Millisecond):
		}
	})
	<-detached
	trans.dispatchHeartbeat(heartbeat, func(raft.RPC) { t.Error("a heartbeat bypassed the main loop after Detach") })
}
