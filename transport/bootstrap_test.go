package transport

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/capacity"
	"github.com/tkcoord/tkcoord/transport/store"
)

// clusterOf returns the id of the cluster to which a node belongs, or "" if there is none.
func clusterOf(n *testNode) (id string) {
	n.replica.Query(func(m *fsm.Machine) { id = m.ClusterID() })
	return id
}

// Regression test: the first node of a cluster lost its disk and was restarted with the same
// settings. It bootstrapped a second cluster, and both clusters granted the whole budget of 1000.
func TestFirstNodeLosesItsDisk(t *testing.T) {
	t.Parallel() // it mostly waits
	// The leader's address may be in use again so soon that there is no fast failover.
	c := newTestNodes(t, 3, func(cfg *NodeConfig) { cfg.Heartbeat = quickHeartbeat }, testPolicy)
	c.ready()
	if got := c.must(leaseExchange("e", 1000)); got.Leases[0].Granted != 1000 {
		t.Fatalf("granted %+v, want 1000", got.Leases)
	}
	first, id := c.nodes[0], clusterOf(c.nodes[1])
	first.halt()
	if err := os.RemoveAll(first.cfg.DataDir); err != nil {
		t.Fatal(err)
	}
	first.start()
	eventually(t, "it belongs to a cluster", func() bool { return clusterOf(first) != "" })
	if got := clusterOf(first); got != id {
		t.Fatalf("the first node belongs to cluster %s, the others to %s", got, id)
	}
	if got := c.must(leaseExchange("f", 1000)); got.Leases[0].Granted != 0 {
		t.Errorf("%d more credits were granted from an exhausted budget", got.Leases[0].Granted)
	}
}

// Regression test: a node that was killed between the two writes of Raft's bootstrap had a term and no log. It could never be
// bootstrapped again, and never elected a leader.
func TestBootstrapAfterInterruptedBootstrap(t *testing.T) {
	t.Parallel()
	c := openTestNodes(t, 1, nil)
	n := c.nodes[0]
	if err := n.stores.Stable.SetUint64([]byte("CurrentTerm"), 1); err != nil {
		t.Fatal(err)
	}
	n.halt()
	n.start()
	c.bootstrap(testPolicy)
	c.ready()
}

// A node that has lost its log but kept its identity must not start, because it would vote as if it
// still had the lost entries. Regression test: with one of three nodes unreachable and another
// without its log, 1000 acknowledged credits were granted again.
func TestLogGoneIdentityKept(t *testing.T) {
	t.Parallel() // it mostly waits
	c := newTestNodes(t, 3, nil, testPolicy)
	l := c.ready()
	n := c.followers(l)[0]
	n.halt()
	for _, part := range []struct{ lose, want string }{
		{raftDirectory, "the log is gone"},
		{filepath.Join(raftDirectory, store.BoltFileName), "with the vote is gone"},
		{identityFile, "is missing"},
	} {
		path := filepath.Join(n.cfg.DataDir, part.lose)
		if err := os.Rename(path, path+".away"); err != nil {
			t.Fatal(err)
		}
		cfg := n.cfg
		cfg.RaftListener = listenAgain(t, cfg.RaftAddress)
		node, err := OpenNode(cfg)
		if !errors.Is(err, store.ErrIncomplete) || !strings.Contains(err.Error(), part.want) {
			t.Errorf("without %s: OpenNode = %v; want ErrIncomplete with %q", part.lose, err, part.want)
		}
		if err == nil {
			_ = node.Close()
		}
		if err := errors.Join(cfg.RaftListener.Close(), os.RemoveAll(path), os.Rename(path+".away", path)); err != nil &&
			!errors.Is(err, net.ErrClosed) {
			t.Fatal(err)
		}
	}
	n.start() // the data directory is complete again
	c.ready()
}

// Two concurrent bootstraps, started on two different nodes, result in one cluster.
func TestConcurrentBootstraps(t *testing.T) {
	t.Parallel() // it mostly waits
	c := openTestNodes(t, 3, nil)
	var both sync.WaitGroup
	for i, n := range c.nodes[:2] {
		both.Go(func() {
			for {
				_, err := n.Bootstrap(t.Context(), c.bootstrapConfig())
				if err == nil {
					return
				}
				if !errors.Is(err, ErrBootstrapAborted) {
					t.Errorf("Found = %v", err)
					return
				}
				time.Sleep(time.Duration(1+3*i) * 20 * time.Millisecond) // operators do not retry instantly
			}
		})
	}
	both.Wait()
	c.ready()
	for _, n := range c.nodes {
		if got, want := clusterOf(n), clusterOf(c.nodes[0]); got != want {
			t.Errorf("%s belongs to cluster %s, another to %s", n.cfg.ID, got, want)
		}
	}
}

// One wall clock that is ten years ahead does not affect the cluster clock, even if its node is the
// initiator.
func TestBootstrapWithAWrongClock(t *testing.T) {
	t.Parallel() // it mostly waits
	c := openTestNodes(t, 3, nil)
	c.nodes[0].wall.Store(10 * 365 * 86_400_000)
	c.bootstrap()
	c.ready()
	if off := clock.Millis(time.Now().UnixMilli()) - c.nodes[1].replica.Clock(); off < -5000 || off > 60_000 {
		t.Errorf("the cluster clock is %d ms behind two of three wall clocks", off)
	}
}

// Nodes with the same name, as on machines cloned from one image, are refused with an explanation.
func TestDuplicateNodeNamesAreRefused(t *testing.T) {
	t.Parallel() // it mostly waits
	i := 0
	c := openTestNodes(t, 2, func(cfg *NodeConfig) {
		cfg.ID, cfg.GRPCAddress = "web", "grpc-"+string(rune('a'+i))
		i++
	})
	_, err := c.nodes[0].Bootstrap(t.Context(), c.bootstrapConfig())
	if !errors.Is(err, ErrBootstrapAborted) || !strings.Contains(err.Error(), "have the same name, web: give each node a --node-id") {
		t.Errorf("Found = %v; want a refusal that names the name", err)
	}
	f := c.bootstrapConfig()
	f.Nodes = f.Nodes[:1]
	if _, err := c.nodes[0].Bootstrap(t.Context(), f); err != nil {
		t.Fatal(err)
	}
	second := c.nodes[1]
	eventually(t, "the second node sees the first", func() bool {
		p, ok := second.gossip.Load().Peer(string(c.nodes[0].id))
		return ok && p.Present()
	})
	if err := second.CheckJoined(); err == nil || !strings.Contains(err.Error(), "another node named web runs at") {
		t.Errorf("CheckJoined of the second node = %v, want an error that names the first", err)
	}
	if n := len(c.nodes[0].Members()); n != 1 {
		t.Errorf("%d members, want the first alone", n)
	}
}

// Two clusters with the same name both raise an alarm for as long as they see each other.
func TestNameConflictRaisesAlarms(t *testing.T) {
	t.Parallel() // it mostly waits
	quick := func(cfg *NodeConfig) { cfg.Gossip.Rejoin = 100 * time.Millisecond }
	a, b := newTestNodes(t, 1, quick), newTestNodes(t, 1, quick)
	one, other := a.ready(), b.ready()
	one.gossip.Load().JoinSoon([]string{other.Addresses().Gossip})
	for _, n := range []*testNode{one, other} {
		eventually(t, "an alarm", func() bool { return n.hasAlarm(AlarmNameConflict, "") })
	}
	other.halt()
	eventually(t, "the alarm is cleared", func() bool { return !one.hasAlarm(AlarmNameConflict, "") })
}

func TestDefaultMaxStateSizeSuitsTheSmallestNode(t *testing.T) {
	t.Parallel()                                               // it mostly waits
	memories := map[string]int64{"n0": 8 << 30, "n1": 2 << 30} // The third node does not know its memory.
	c := openTestNodes(t, 3, func(cfg *NodeConfig) { cfg.MemoryBytes = memories[cfg.ID] })
	f := c.bootstrapConfig()
	f.Settings.MaxStateBytes = 0
	c.bootstrapWith(f)
	if _, got := c.nodes[0].replica.StateBytes(); got != capacity.Replicated.MaxStateSizeFor(2<<30) {
		t.Errorf("the maximum state size is %d bytes, want that of a node with 2 GiB", got)
	}
}

// peersSlowAfterOneRound refuses connections at the address "absent". At any other address it responds
// once, and then fails at the caller's deadline without waiting for the context's timer, as a dialer can.
type peersSlowAfterOneRound struct {
	Peers
	hasResponded bool
}

func (p *peersSlowAfterOneRound) PrepareBootstrap(ctx context.Context, address string, _ PrepareRequest) (Promise, error) {
	switch {
	case address == "absent":
		return Promise{}, errDown
	case !p.hasResponded:
		p.hasResponded = true
		return Promise{LogVersion: uint32(fsm.NewestFormat)}, nil
	}
	deadline, _ := ctx.Deadline()
	time.Sleep(time.Until(deadline))
	return Promise{}, context.DeadlineExceeded
}

// The error of a bootstrap does not blame a node whose last call was only cut short by the deadline.
func TestBootstrapBlamesOnlyTheAbsentNode(t *testing.T) {
	for range 100 { // The call and the context's timer end at the same instant, in either order.
		synctest.Test(t, func(t *testing.T) {
			n := &Node{peers: &peersSlowAfterOneRound{}}
			n.cfg.Clocks.Monotonic = func() clock.Nanos { return 0 }
			n.running.Store(true)
			r := &initiator{n: n, named: []string{"absent", "running"}, promises: map[string]timedPromise{}, contacted: map[string]bool{}}
			ctx, cancel := context.WithTimeout(t.Context(), peerTimeout)
			defer cancel()
			_, err := r.collectPromises(ctx)
			if text := fmt.Sprint(err); !strings.Contains(text, "absent does not answer") || strings.Contains(text, "running") {
				t.Fatalf("got %v, want an error that names only the absent node", err)
			}
		})
	}
}
