package transport

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/transport/membership"
	"github.com/tkcoord/tkcoord/transport/store"
)

// testPolicy has one window that began an hour ago and outlasts any test.
var testPolicy = policy.Policy{
	Name: "p", Strategy: policy.FixedWindow, Limit: 1000, MaxKeys: 100,
	Cadence: escrow.Cadence{Kind: escrow.Fixed, Period: day, Anchor: clock.Millis(time.Now().Add(-time.Hour).UnixMilli()) % day},
}

const day clock.Millis = 86_400_000

// leaseExchange is an exchange of an edge that wants credits of the test policy.
func leaseExchange(edge string, want escrow.Credits) *fsm.Exchange {
	return &fsm.Exchange{EdgeID: edge, Incarnation: 1, Seq: 1, Leases: []fsm.LeaseRequest{{Policy: "p", Key: "k", Need: want, Want: want}}}
}

// The first command of a cluster is fsm.Bootstrap, however early other commands are proposed. An
// earlier command would halt every replica.
func TestNodeBootstrapComesFirst(t *testing.T) {
	t.Parallel() // it mostly waits
	ctx, cancel := context.WithCancel(t.Context())
	var early sync.WaitGroup
	c := openTestNodes(t, 3, nil)
	for _, n := range c.nodes {
		early.Go(func() {
			for ctx.Err() == nil {
				if _, err := n.Propose(ctx, leaseExchange("e", 1)); err != nil && !errors.Is(err, ErrNotLeader) && ctx.Err() == nil {
					t.Errorf("Propose = %v", err)
					return
				}
				time.Sleep(time.Millisecond)
			}
		})
	}
	c.bootstrap()
	leader := c.ready()
	cancel()
	early.Wait()
	for _, e := range leader.entries() {
		if len(e.Commands) == 0 {
			continue
		}
		if _, ok := e.Commands[0].(fsm.Bootstrap); !ok {
			t.Errorf("the first command is %+v", e.Commands[0])
		}
		return
	}
	t.Error("no command in the log")
}

// A cluster that was down for an hour steps its clock to the present exactly once. Earlier grants
// keep their remaining lifetime.
func TestNodeStepsOnceAfterRestart(t *testing.T) {
	t.Parallel() // it mostly waits
	c := newTestNodes(t, 3, nil, testPolicy)
	c.ready()
	before := c.must(leaseExchange("e", 10))
	c.stop()
	for _, n := range c.nodes {
		n.wall.Store(3_600_000)
		n.start()
	}
	c.ready()
	eventually(t, "the clock steps", func() bool { return c.leader().clock.WallOffset() < 1000 })
	// Each round of steering asks all peers.
	for range 2 {
		forgetVoterStats(c.leader())
		eventually(t, "another round of steering", func() bool { return len(c.leader().lastVoterStats()) == 2 })
	}
	steps := 0
	for _, e := range c.leader().entries() {
		for _, cmd := range e.Commands {
			// A busy machine may cause an additional small step.
			if s, ok := cmd.(fsm.Step); ok && s.To-e.Stamp > 1_800_000 {
				steps++
			}
		}
	}
	if steps != 1 {
		t.Errorf("%d large steps in the log, want one after the hour", steps)
	}
	if a := c.must(leaseExchange("e", 0)); a.Session != before.Session || a.Leases[0].Granted != 10 {
		t.Errorf("after the step session %d has %+v, want %d with 10", a.Session, a.Leases, before.Session)
	}
}

func forgetVoterStats(n *testNode) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.voterStats = nil
}

// The median counts only when a majority of the voters answered.
func TestNodeMedianNeedsMajority(t *testing.T) {
	t.Parallel() // it mostly waits
	c := newTestNodes(t, 3, nil)
	leader := c.ready()
	others := c.followers(leader)
	others[0].wall.Store(700) // below a step, so that steering leaves it
	check := func(name string, majority bool) {
		t.Helper()
		begin, before := time.Now(), leader.clock.WallOffset()
		got, ok := leader.medianLag(t.Context())
		offset := leader.clock.WallOffset() // It differs from before if the clock has stepped.
		// A sample is only accurate to half of its round trip.
		slack := 300 + clock.Millis(time.Since(begin).Milliseconds()/2)
		if ok != majority || ok && (got < min(before, offset)-slack || got > max(before, offset)+slack) {
			t.Errorf("%s: medianLag = %d, %v; want about %d, as two of the clocks say, %v", name, got, ok, offset, majority)
		}
	}
	check("all", true)
	c.silence(others[1], true)
	check("two of three, the lower counts", true)
	c.silence(others[0], true)
	check("one of three", false)
}

// A cluster clock that is far ahead of the wall clocks is never set back. An alarm is raised for as
// long as it is ahead.
func TestNodeClockAheadAlarm(t *testing.T) {
	t.Parallel() // it mostly waits
	c := newTestNodes(t, 1, nil)
	n := c.ready()
	now := n.replica.Clock()
	n.wall.Store(-60_000)
	eventually(t, "an alarm", func() bool { return n.hasAlarm(AlarmClock, "") })
	if after := n.replica.Clock(); after < now {
		t.Errorf("the clock went from %d back to %d", now, after)
	}
	if err := n.Serving(); err != nil {
		t.Errorf("Serving = %v: the alarm is for people", err)
	}
	n.wall.Store(0)
	eventually(t, "the alarm is cleared", func() bool { return !n.hasAlarm(AlarmClock, "") })
}

// generous changes one edge's lease request to want more credits, to make a replica diverge.
func generous(c fsm.Command) fsm.Command {
	if x, ok := c.(*fsm.Exchange); ok && x.EdgeID == "e" {
		return leaseExchange("e", 77)
	}
	return c
}

// A diverged replica is detected and stops serving. It serves again once its state is repaired.
func TestNodeDivergedReplicaStopsServing(t *testing.T) {
	t.Parallel() // it mostly waits
	c := newTestNodes(t, 3, nil, testPolicy)
	leader := c.ready()
	c.must(leaseExchange("e", 10))
	if r := c.compare(); !r.Equal || len(r.Nodes) != 3 {
		t.Fatalf("CompareDigests = %+v, want three equal ones", r)
	}
	odd := c.followers(leader)[0]
	odd.rewrite(generous)
	if r := c.compare(); r.Equal {
		t.Fatalf("CompareDigests = %+v, want a difference", r)
	}
	eventually(t, "the odd replica stops serving", func() bool { return errors.Is(odd.Serving(), errDiverged) })
	for _, n := range c.followers(odd) {
		if err := n.Serving(); err != nil {
			t.Errorf("%s does not serve either: %v", n.cfg.ID, err)
		}
	}
	if !errors.Is(odd.CheckJoined(), errDiverged) {
		t.Errorf("CheckJoined = %v, want errOddReplica", odd.CheckJoined())
	}
	odd.rewrite(func(c fsm.Command) fsm.Command { return c })
	if r := c.compare(); !r.Equal {
		t.Fatalf("CompareDigests = %+v, want equal ones", r)
	}
	eventually(t, "it serves again", func() bool { return odd.Serving() == nil })
}

// The alarm about a diverged replica does not apply to its replacement. Once its disk is replaced,
// the node serves again and the alarm is cleared.
func TestNodeDivergedReplicaIsReplaced(t *testing.T) {
	t.Parallel() // it mostly waits
	c := newTestNodes(t, 3, nil, testPolicy)
	leader := c.ready()
	c.must(leaseExchange("e", 10))
	c.compare() // all have applied it
	odd := c.followers(leader)[0]
	odd.rewrite(generous)
	c.compare()
	eventually(t, "the odd replica stops serving", func() bool { return errors.Is(odd.Serving(), errDiverged) })
	odd.halt()
	odd.cfg.DataDir = t.TempDir()
	odd.start()
	eventually(t, "the new one is ready", func() bool { return odd.CheckJoined() == nil })
	c.compare()
	if left := c.leader().replica.Notice().Alarms; len(left) > 0 {
		t.Errorf("alarms that are left: %+v", left)
	}
}

// A leader whose replica has diverged transfers leadership, so that the correct replicas can serve.
func TestNodeDivergedLeaderStepsDown(t *testing.T) {
	t.Parallel() // it mostly waits
	c := newTestNodes(t, 3, nil, testPolicy)
	odd := c.ready()
	c.must(leaseExchange("e", 10))
	odd.rewrite(generous)
	if r := c.compare(); r.Equal {
		t.Fatalf("CompareDigests = %+v, want a difference", r)
	}
	eventually(t, "another node leads", func() bool {
		l, ok := odd.Leader()
		return ok && l.ID != odd.cfg.ID && c.leader() != odd
	})
	a := c.must(leaseExchange("e", 10))
	if len(a.Leases) != 1 || a.Leases[0].Granted != 10 {
		t.Errorf("granted %+v, want 10", a.Leases)
	}
	if !errors.Is(odd.Serving(), errDiverged) {
		t.Errorf("Serving = %v, want errOddReplica", odd.Serving())
	}
}

// A restarted node keeps its state.
func TestNodeRestartKeepsGrants(t *testing.T) {
	t.Parallel() // it mostly waits
	c := newTestNodes(t, 1, nil, testPolicy)
	c.ready()
	before := c.must(leaseExchange("e", 10))
	c.stop()
	c.nodes[0].start()
	c.ready()
	after := c.must(leaseExchange("e", 0))
	if after.Session != before.Session || len(after.Leases) != 1 || after.Leases[0].Granted != 10 {
		t.Errorf("after the restart session %d with %+v, want %d with 10", after.Session, after.Leases, before.Session)
	}
}

// A node that left and restarts finds the other nodes again, even if it was their seed and has none
// itself. The other nodes do not try to contact a node that has left.
func TestNodeFindsOthersAgain(t *testing.T) {
	t.Parallel() // it mostly waits
	c := newTestNodes(t, 3, nil)
	c.ready()
	first := c.nodes[0]
	if len(first.cfg.Gossip.Join) != 0 {
		t.Fatalf("the first node joins %v, want nobody", first.cfg.Gossip.Join)
	}
	if err := first.StepDown(t.Context()); err != nil {
		t.Fatal(err)
	}
	eventually(t, "it has left", func() bool {
		return !slices.ContainsFunc(c.followers(first), func(n *testNode) bool {
			p, _ := n.gossip.Load().Peer(string(first.id))
			return p.Present()
		})
	})
	first.halt()
	first.start()
	c.ready()
	for _, n := range c.nodes {
		for _, m := range n.Members() {
			eventually(t, n.cfg.ID+" sees "+m.ID, func() bool {
				p, _ := n.gossip.Load().Peer(m.ServerID)
				return p.Present()
			})
		}
	}
}

// Members reports each server's state in gossip and, on the leader, its latest stats.
func TestNodeMembers(t *testing.T) {
	t.Parallel() // it mostly waits
	c := newTestNodes(t, 3, nil)
	c.ready()
	eventually(t, "the leader has a response from every node", func() bool {
		all := c.leader().Members()
		return len(all) == 3 && !slices.ContainsFunc(all, func(m MemberStatus) bool { return m.Lag < 0 || !m.Healthy })
	})
	for _, n := range c.nodes {
		var members []MemberStatus
		eventually(t, n.cfg.ID+" has heard from the leader and from all members", func() bool {
			members = n.Members()
			return slices.ContainsFunc(members, func(m MemberStatus) bool { return m.Leader }) &&
				!slices.ContainsFunc(members, func(m MemberStatus) bool { return m.Gossip != "alive" || m.GRPCAddress == "" })
		})
		leader := c.leader().cfg.ID
		if !slices.EqualFunc(members, c.nodes, func(m MemberStatus, o *testNode) bool {
			return m.ID == o.cfg.ID && m.Voter && m.GRPCAddress == o.cfg.GRPCAddress && m.Leader == (m.ID == leader) &&
				m.LogVersion == uint32(fsm.NewestFormat)
		}) {
			t.Errorf("%s shows %+v, want three voters with their addresses and log versions, led by %s", n.cfg.ID, members, leader)
		}
	}
}

// After a restart of all nodes, the new leader does not know yet which of its entries were
// acknowledged. It serves no read until an entry of its own term is committed.
func TestNodeReadsWaitForTheBarrier(t *testing.T) {
	t.Parallel() // it mostly waits
	var slow atomic.Bool
	var c *testNodes
	c = newTestNodes(t, 3, func(cfg *NodeConfig) {
		cfg.Delay = func(op string) { // only the leader may write to its log
			for op == store.OpStoreLogs && slow.Load() && !c.leads(cfg.ID) {
				time.Sleep(2 * time.Millisecond)
			}
		}
	}, testPolicy)
	c.ready()
	c.must(leaseExchange("e", 10))
	c.stop()
	slow.Store(true)
	defer slow.Store(false) // or the nodes do not stop
	for _, n := range c.nodes {
		n.start()
	}
	var leader *testNode
	eventually(t, "one is elected", func() bool {
		i := slices.IndexFunc(c.nodes, func(n *testNode) bool { return n.raft.State() == raft.Leader })
		if i >= 0 {
			leader = c.nodes[i]
		}
		return i >= 0
	})
	for range 50 {
		if err := leader.ReadBarrier(t.Context()); err == nil {
			t.Fatalf("a read passes at entry %d, before what was acknowledged", leader.replica.applied.Load())
		}
		time.Sleep(5 * time.Millisecond) // for the leader's work to begin, which must not matter
	}
	slow.Store(false)
	c.ready()
}

// leads reports whether raft has elected a node.
func (c *testNodes) leads(id string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	i := slices.IndexFunc(c.nodes, func(n *testNode) bool { return n.cfg.ID == id })
	return i >= 0 && c.nodes[i].Node != nil && c.nodes[i].raft.State() == raft.Leader
}

// A node that an operator removed stays out of the cluster until it is added explicitly, even if it
// restarts after the leader that removed it is gone.
func TestNodeRemovedPermanently(t *testing.T) {
	t.Parallel() // it mostly waits
	c := newTestNodes(t, 3, nil)
	leader := c.ready()
	n := c.followers(leader)[0]
	c.remove(n)
	notified := func() bool { self, _ := n.gossip.Load().Peer(string(n.id)); return self.Removed }
	eventually(t, "it knows, and no entry is on its way that says otherwise", func() bool {
		return notified() && time.Since(n.raft.LastContact()) > time.Second
	})
	n.halt()
	n.start()
	if !notified() {
		t.Error("after a restart it does not say that it was removed")
	}
	var err error
	eventually(t, "the leader has seen the restarted node in gossip", func() bool {
		err = c.asLeader(func(leader *testNode) error { return leader.members.Add(t.Context(), n.id) })
		return !errors.Is(err, membership.ErrUnknownMember)
	})
	if err != nil {
		t.Fatalf("Add = %v", err)
	}
	eventually(t, "it knows", func() bool { return !notified() })
	n.halt()
	n.start()
	if notified() {
		t.Error("after another restart it says that it is still removed")
	}
}

// If only one of three nodes is restarted, it reports that it waits for the others. It used to
// report that its cluster was not initialized, which suggested bootstrapping a new one.
func TestNodeAloneAfterRestart(t *testing.T) {
	t.Parallel() // it mostly waits
	c := newTestNodes(t, 3, nil)
	c.ready()
	c.stop()
	c.nodes[0].start()
	if err := c.nodes[0].CheckJoined(); !errors.Is(err, errNoLeader) || !strings.Contains(err.Error(), "n0, n1, n2 must run") {
		t.Errorf("Ready() = %v, want that no leader is known and who must run", err)
	}
}

// A node that joins learns the leader's term before it receives the configuration. In between, it used
// to report that "a majority of  must run".
func TestNodeWithATermAndNoConfiguration(t *testing.T) {
	t.Parallel()
	c := openTestNodes(t, 2, nil)
	sender, n := c.nodes[0], c.nodes[1]
	request := &raft.AppendEntriesRequest{Term: 2, RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax}}
	if err := sender.trans.AppendEntries(n.id, n.trans.LocalAddr(), request, new(raft.AppendEntriesResponse)); err != nil {
		t.Fatal(err)
	}
	if err := n.CheckInitialized(); !errors.Is(err, errNotInitialized) || !strings.Contains(err.Error(), "the list of members") {
		t.Errorf("CheckInitialized() = %v, want that the node waits for the list of members", err)
	}
}

// Raft's shutdown waits for its requests to other nodes. Close once waited with it, and failed after
// closeTimeout if a peer did not respond. Two candidates that stopped together waited for each other.
func TestCloseWithARequestInFlight(t *testing.T) {
	t.Parallel() // it mostly waits
	c := newTestNodes(t, 3, nil)
	c.ready()
	leader := c.leader()
	silent := c.followers(leader)[0]
	silent.raft.Shutdown() // Its transport stays open, because nobody waits for the future.
	c.must(leaseExchange("e", 1))
	leader.halt() // This fails the test if Close fails.
}

func TestMemberHealth(t *testing.T) {
	for m, want := range map[MemberStatus]bool{
		{Gossip: "alive", Lag: -1}: true, {Gossip: "alive", Lag: readyLag + 1}: false,
		{Gossip: "suspect", Lag: 0}: true, {Gossip: "suspect", Lag: -1}: false, {Gossip: "dead", Lag: 0}: false,
	} {
		m.GRPCAddress = "b:7700"
		if m.isHealthy() != want {
			t.Errorf("%+v is healthy: %v", m, !want)
		}
	}
}
