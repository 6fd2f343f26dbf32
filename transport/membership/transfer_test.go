package membership

import (
	"errors"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/internal/rafttest"
)

// Raft forgets to end a transfer of leadership to a server that it stops
// replicating to, and from then on that node refuses everything, also when it
// leads again. The first transfer leaves a request that replication, which waits
// for an answer, does not take; the second waits for room to leave its own, and
// once leadership is over nobody takes either. Found by clusters in a bubble
// (jepsen/bubble, seed 286). So Controller hands leadership over without it; if this
// fails, raft has been mended and need not be avoided.
func TestRaftForgetsTransfer(t *testing.T) {
	c := rafttest.NewCluster(t, 3, func(_ int, n *rafttest.Node) { n.ShortenTimeouts() })
	old := c.Leader(t)
	slow, next := (old+1)%3, (old+2)%3
	release := c[old].Transport.Hold(t, c[slow].Config.LocalID)
	rafttest.PollUntil(t, "heartbeat and replication wait", func() bool { return c[old].Transport.Waiting.Load() > 1 })
	c.Apply(t, old, 1, "a")
	for range 2 {
		rafttest.PollUntil(t, "a transfer comes to nothing", func() bool {
			err := c[old].LeadershipTransferToServer(c[slow].Config.LocalID, c[slow].Address).Error()
			if err == nil {
				t.Fatal("a server that does not answer took leadership over")
			}
			return !errors.Is(err, raft.ErrLeadershipTransferInProgress) // the one before is about to end
		})
	}
	c.Elect(t, next)
	rafttest.PollUntil(t, "the old leader follows", func() bool { return c[old].State() == raft.Follower })
	release()
	c.Settle(t)
	_, from := raft.NewInmemTransport("")
	from.Connect(c[old].Address, c[old].Transport.InmemTransport)
	req := &raft.TimeoutNowRequest{RPCHeader: raft.RPCHeader{ProtocolVersion: 3}}
	if err := from.TimeoutNow(c[old].Config.LocalID, c[old].Address, req, &raft.TimeoutNowResponse{}); err != nil {
		t.Fatal(err)
	}
	rafttest.PollUntil(t, "it leads again", func() bool { return c[old].State() == raft.Leader })
	for begin := time.Now(); time.Since(begin) < 3*c[old].Config.ElectionTimeout; time.Sleep(20 * time.Millisecond) {
		if err := c[old].Barrier(0).Error(); !errors.Is(err, raft.ErrLeadershipTransferInProgress) {
			t.Fatalf("Barrier = %v, want %v", err, raft.ErrLeadershipTransferInProgress)
		}
	}
}
