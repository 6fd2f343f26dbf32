package stream

import (
	"bytes"
	"errors"
	"io"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/internal/rafttest"
)

// A follower that has trimmed its log receives a snapshot that is older than its own. If Raft
// installed that snapshot, it would panic at the next entry.
func TestDelayedSnapshotIsNotInstalled(t *testing.T) {
	const leader, follower = 0, 1
	c, transports := newNetCluster(t, func(i int, n *rafttest.Node) {
		if i == follower {
			n.Config.TrailingLogs = 1
		}
	})
	expectFollowerCurrent := func() {
		t.Helper()
		c[follower].FSM.ExpectContents(t, c[leader].FSM.Applied.Load(), c[leader].FSM.Contents())
	}
	c.Apply(t, leader, 5, "early")
	snapshot := c[leader].Snapshot()
	if err := snapshot.Error(); err != nil {
		t.Fatal(err)
	}
	meta, reader, err := snapshot.Open()
	if err != nil {
		t.Fatal(err)
	}
	body, err := io.ReadAll(reader)
	if err := errors.Join(err, reader.Close()); err != nil {
		t.Fatal(err)
	}
	c.Apply(t, leader, 5, "middle")
	expectFollowerCurrent()
	if err := c[follower].Snapshot().Error(); err != nil {
		t.Fatal(err)
	}

	req := &raft.InstallSnapshotRequest{
		RPCHeader:       raft.RPCHeader{ProtocolVersion: 3, ID: []byte(c[leader].Config.LocalID)},
		SnapshotVersion: meta.Version, Term: c[leader].CurrentTerm(), LastLogIndex: meta.Index, LastLogTerm: meta.Term,
		Configuration: raft.EncodeConfiguration(meta.Configuration), ConfigurationIndex: meta.ConfigurationIndex, Size: meta.Size,
	}
	var resp raft.InstallSnapshotResponse
	err = transports[leader].InstallSnapshot(c[follower].Config.LocalID, "", req, &resp, bytes.NewReader(body))
	if err != nil || !resp.Success {
		t.Fatalf("InstallSnapshot: success %t, error %v; want success, so that the leader continues with entries", resp.Success, err)
	}
	expectFollowerCurrent()
	c.Apply(t, leader, 5, "late")
	expectFollowerCurrent()
}

// An applyingState is a follower in term 2 whose applied index a test can change.
type applyingState struct {
	fixedState
	applied atomic.Uint64
}

func (s *applyingState) AppliedIndex() uint64 { return s.applied.Load() }

// In each case, the snapshot arrives while Raft's main loop is still applying the entries up to 10.
func TestScreenSnapshot(t *testing.T) {
	for _, tc := range []struct {
		name          string
		term, index   uint64
		isDetached    bool
		wantRedundant bool
		wantErr       error
	}{
		{name: "older than the state", term: 2, index: 9, wantRedundant: true},
		{name: "equal to the state", term: 2, index: 10, wantRedundant: true},
		{name: "newer than the state", term: 2, index: 11},
		{name: "from a new leader", term: 3, index: 9, wantRedundant: true},
		{name: "from a deposed leader, which Raft must reject", term: 1, index: 9},
		{name: "at a node that is starting", term: 2, index: 9, isDetached: true, wantErr: errDetached},
	} {
		t.Run(tc.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				trans, state := &Transport{inbound: make(chan raft.RPC)}, &applyingState{}
				if !tc.isDetached {
					trans.Attach(state)
				}
				go func() {
					isRedundant, err := trans.screenSnapshot(&raft.InstallSnapshotRequest{Term: tc.term, LastLogIndex: tc.index})
					if isRedundant != tc.wantRedundant || !errors.Is(err, tc.wantErr) {
						t.Errorf("screenSnapshot = %t, %v; want %t, %v", isRedundant, err, tc.wantRedundant, tc.wantErr)
					}
				}()
				synctest.Wait()
				state.applied.Store(10)
				<-trans.Consumer()
				synctest.Wait()
			})
		})
	}
}
