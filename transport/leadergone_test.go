package transport

import (
	"context"
	"errors"
	"net"
	"slices"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/internal/rafttest"
	"github.com/tkcoord/tkcoord/transport/stream"
)

// slowTimeoutNodes returns nodes whose heartbeat timeout is longer than any test. Any leader after
// the first must therefore have been elected by fast failover. A voter yields to a candidate for just
// as long, so that a stall of the machine cannot split the vote.
func slowTimeoutNodes(t *testing.T, n int, dial map[string]*atomic.Pointer[error]) *testNodes {
	c := newTestNodes(t, n, func(cfg *NodeConfig) {
		cfg.Heartbeat, cfg.yieldTime = time.Minute, time.Minute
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

// crashWithDialError crashes the leader of three nodes while all new Raft connections fail with err. It returns the followers,
// the leader's term, and the variable that holds err.
func crashWithDialError(t *testing.T, err error) (followers []*testNode, term uint64, dialError *atomic.Pointer[error]) {
	dialError = new(atomic.Pointer[error])
	c := slowTimeoutNodes(t, 3, map[string]*atomic.Pointer[error]{"n0": dialError, "n1": dialError, "n2": dialError})
	leader := c.leader()
	followers, term = c.followers(leader), leader.raft.CurrentTerm()
	dialError.Store(&err)
	c.crash(leader)
	return followers, term, dialError
}

func awaitElection(t *testing.T, nodes []*testNode, afterTerm uint64) {
	t.Helper()
	eventually(t, "a follower starts an election", func() bool {
		return slices.ContainsFunc(nodes, func(n *testNode) bool { return n.raft.CurrentTerm() > afterTerm })
	})
}

func TestFastFailoverAfterResetConnection(t *testing.T) {
	t.Parallel() // it mostly waits
	followers, term, _ := crashWithDialError(t, &net.OpError{Op: "dial", Err: syscall.ECONNRESET})
	awaitElection(t, followers, term)
}

// The voter that takes precedence starts the election even if only another voter has noticed the leader's exit.
func TestFastFailoverAfterMissedExit(t *testing.T) {
	t.Parallel() // it mostly waits
	followers, term, dialError := crashWithDialError(t, errors.New("timeout"))
	time.Sleep(10 * exitCheckAttempts * exitCheckInterval) // Both followers give up their checks.
	dialError.Store(nil)

	second := followers[0]
	if second.candidate().precedes(followers[1].candidate()) {
		second = followers[1]
	}
	second.suspectLeaderExit()
	awaitElection(t, followers, term)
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

	if l.raft.State() != raft.Leader || f[0].raft.CurrentTerm() > term || f[1].raft.CurrentTerm() > term {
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
	awaitElection(t, f, term)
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
