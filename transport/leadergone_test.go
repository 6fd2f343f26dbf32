package transport

import (
	"context"
	"errors"
	"net"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/internal/rafttest"
	"github.com/tkcoord/tkcoord/transport/stream"
)

// slowTimeoutNodes returns nodes whose heartbeat timeout is longer than any test. Any leader after
// the first must therefore have been elected by fast failover.
func slowTimeoutNodes(t *testing.T, n int, dial map[string]*atomic.Pointer[error]) *testNodes {
	c := newTestNodes(t, n, func(cfg *NodeConfig) {
		cfg.Heartbeat = time.Minute
		if fails := dial[cfg.ID]; fails != nil {
			cfg.RaftDial = func(at string, timeout time.Duration) (net.Conn, error) {
				if err := fails.Load(); err != nil {
					return nil, *err
				}
				return stream.DialTCP(at, timeout)
			}
		}
	})
	c.ready()
	return c
}

// crash stops a node as kill -9 does, without a leadership transfer.
func (c *testNodes) crash(n *testNode) {
	c.silence(n, true)
	n.halt()
}

// When the leader's process exits, exactly one voter takes over immediately. That also holds if the
// process restarts before the voters check, because it is then no longer the leader.
func TestFastFailover(t *testing.T) {
	for _, tt := range []struct {
		name  string
		nodes int
		back  bool
	}{{"of three", 3, false}, {"of five", 5, false}, {"restarted", 3, true}} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel() // it mostly waits
			c := slowTimeoutNodes(t, tt.nodes, nil)
			old := c.leader()
			term := old.raft.CurrentTerm()
			others := c.followers(old)
			c.crash(old)
			if tt.back {
				old.start()
				c.silence(old, false)
			}
			var next *testNode
			eventually(t, "another node leads", func() bool {
				for _, n := range others {
					if n.leading.Load() {
						next = n
					}
				}
				return next != nil
			})
			if now := next.raft.CurrentTerm(); now > term+2 {
				t.Errorf("term %d after %d: they did not take turns", now, term)
			}
		})
	}
}

// Failures that only resemble the exit of the leader start no election. The test calls
// replaceLeader directly, so it does not have to wait.
func TestNoFalseFastFailover(t *testing.T) {
	t.Parallel() // it mostly waits
	refused, hangs := error(&net.OpError{Op: "dial", Err: syscall.ECONNREFUSED}), errors.New("timeout")
	dial := map[string]*atomic.Pointer[error]{"n0": {}, "n1": {}, "n2": {}}
	c := slowTimeoutNodes(t, 3, dial)
	l := c.leader()
	f := c.followers(l)
	term := l.raft.CurrentTerm()
	hasCampaigned := func() bool { return f[0].raft.CurrentTerm() > term || f[1].raft.CurrentTerm() > term }
	all := func(err *error) {
		for _, n := range f {
			dial[n.cfg.ID].Store(err)
		}
	}
	nobody := func(what string) {
		t.Helper()
		for _, n := range f {
			// A node that finds the leader gone keeps asking the other voters until ctx ends.
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			if n.replaceLeader(ctx) {
				t.Errorf("%s: %s called an election", what, n.cfg.ID)
			}
			cancel()
		}
	}
	nobody("all is well")
	all(&refused)
	nobody("the leader closed its listener and kept its connections")

	cut := func(n *testNode) { // also blocks Raft's traffic
		dial[l.cfg.ID].Store(&hangs)
		eventually(t, "the node has no inbound stream", func() bool { n.stream.CloseStreams(); return !n.stream.HasInbound(l.id) })
	}
	all(nil)
	dial[f[0].cfg.ID].Store(&refused)
	cut(f[0])
	nobody("one link is cut, and refuses")

	all(&hangs)
	cut(f[0])
	cut(f[1])
	nobody("the leader hangs, or is cut off")

	if l.raft.State() != raft.Leader || hasCampaigned() {
		t.Error("the leader was deposed")
	}

	// Refused connections do start an election, or the steps above would show nothing. The node's
	// own watchLeaderProcess may start it before the call below does.
	all(&refused)
	first := f[0]
	if f[1].candidate().precedes(first.candidate()) {
		first = f[1]
	}
	first.replaceLeader(soon(t))
	eventually(t, "a follower starts an election", hasCampaigned)
}

func TestMayReplaceLeader(t *testing.T) {
	conf := rafttest.ParseConfiguration("a b (c)")
	for _, tt := range []struct {
		leader, id raft.ServerID
		want       bool
	}{{"a", "b", true}, {"a", "c", false}, {"a", "d", false}, {"a", "a", false}, {"", "b", false}} {
		if _, ok := mayReplaceLeader(conf, tt.leader, tt.id); ok != tt.want {
			t.Errorf("%q may replace %q: %v, want %v", tt.id, tt.leader, ok, tt.want)
		}
	}
}
