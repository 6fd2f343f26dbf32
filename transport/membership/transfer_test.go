package membership

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/internal/rafttest"
)

// This test documents the bug for which Controller avoids Raft's built-in leadership transfer. If
// the test fails, Raft has been fixed.
//
// Raft never ends a transfer to a server to which it stops replicating, and the node then rejects
// all commands, even when it becomes the leader again. The first transfer queues a request that the
// replication goroutine does not take, because that goroutine is waiting for a response. The second
// transfer blocks while queueing its own request, and after leadership has ended, neither request
// is ever taken. The simulation in jepsen/bubble found the bug with seed 286.
func TestRaftForgetsTransfer(t *testing.T) {
	defer func() {
		// The goroutines of the forgotten transfer never end, which synctest reports with a panic.
		if p := recover(); p != nil && !strings.Contains(fmt.Sprint(p), "blocked goroutines remain") {
			panic(p)
		}
	}()
	synctest.Test(t, func(t *testing.T) {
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
		synctest.Wait() // Raft stops replicating only after it has changed its state.
		release()
		c.Settle(t)
		rafttest.StartElection(t, c[old].Transport.InmemTransport)
		rafttest.PollUntil(t, "it leads again", func() bool { return c[old].State() == raft.Leader })
		for begin := time.Now(); time.Since(begin) < 3*c[old].Config.ElectionTimeout; time.Sleep(20 * time.Millisecond) {
			if err := c[old].Barrier(0).Error(); !errors.Is(err, raft.ErrLeadershipTransferInProgress) {
				t.Fatalf("Barrier = %v, want %v", err, raft.ErrLeadershipTransferInProgress)
			}
		}
	})
}
