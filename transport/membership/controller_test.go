package membership

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/gossip"
	"github.com/tkcoord/tkcoord/transport/internal/hraft"
	"github.com/tkcoord/tkcoord/transport/internal/rafttest"
	"github.com/tkcoord/tkcoord/transport/stream"
)

func TestMembershipOfOne(t *testing.T) {
	t.Parallel() // it mostly waits
	c := newTestCluster(t)
	c.bootstrap(1)
	n := c.leader() // for ever: nobody else votes
	if err := n.Remove(t.Context(), n.id()); !errors.Is(err, ErrQuorum) {
		t.Errorf("Remove of the only voter = %v, want %v", err, ErrQuorum)
	}
	if err := n.Transfer(t.Context(), ""); !errors.Is(err, ErrQuorum) {
		t.Errorf("Transfer by the only voter = %v, want %v", err, ErrQuorum)
	}
	// A second one would make two voters, which is worse than one.
	c.start("n1", "n1")
	c.become("n0 (n1)")
	c.poll("n1 is well", func() bool { return n.Health()["n1"] })
	c.stays("n0 (n1)", 300*time.Millisecond)
	if n.Removed() {
		t.Error("removed")
	}
}

// Nodes that come after the first three join them.
func TestMembershipGrows(t *testing.T) {
	t.Parallel() // it mostly waits
	c := newTestCluster(t)
	c.bootstrap(3)
	c.start("n3", "n3")
	c.become("n0 n1 n2 (n3)")
	c.start("n4", "n4")
	c.become("n0 n1 n2 n3 n4")
	c.start("n5", "n5")
	c.become("n0 n1 n2 n3 n4 (n5)")
	c.poll("n5 is well", func() bool { return c.leader().Health()["n5"] })
	c.stays("n0 n1 n2 n3 n4 (n5)", 300*time.Millisecond)
	// A voter dies permanently, and the spare takes its place.
	victim := "n0"
	if c.leader().id() == "n0" {
		victim = "n1"
	}
	c.nodes[victim].stop()
	rest := slices.DeleteFunc([]string{"n0", "n1", "n2", "n3", "n4", "n5"}, func(s string) bool { return s == victim })
	c.become(strings.Join(rest, " "))
}

// A node loses its disk and comes back. Its raft address is the old one, its id is new.
func TestMembershipWiped(t *testing.T) {
	t.Parallel() // it mostly waits
	c := newTestCluster(t)
	c.bootstrap(3)
	c.leader()
	victim := "n0"
	if c.leader().id() == "n0" {
		victim = "n1"
	}
	c.nodes[victim].stop()
	c.start(victim+"again", victim)
	all := []string{"n0", "n1", "n2"}
	all[slices.Index(all, victim)] = victim + "again"
	c.poll("the new server votes instead of the old one", func() bool {
		got := c.leader().Configuration()
		if len(hraft.Voters(got)) < 3 { // with two, the next disk could not be replaced
			t.Fatalf("the old server left too early: %s", rafttest.FormatConfiguration(got))
		}
		return rafttest.FormatConfiguration(got) == strings.Join(all, " ")
	})
	c.become(strings.Join(all, " "))
}

func TestMembershipMoves(t *testing.T) {
	t.Parallel() // it mostly waits
	c := newTestCluster(t)
	c.bootstrap(3)
	for _, id := range []string{"n0", "n1", "n2"} { // one of them leads
		n := c.nodes[id]
		c.leave(n) // otherwise its new address is refused until the old one is declared dead
		n.stop()
		c.restart(n, id+"-elsewhere")
		c.poll(id+" is found elsewhere", func() bool {
			for _, n := range c.nodes {
				if s, ok := hraft.FindServer(n.Configuration(), raft.ServerID(id)); !ok ||
					s.Address != raft.ServerAddress(id+"-elsewhere") || s.Suffrage != raft.Voter {
					return false
				}
			}
			return true
		})
	}
	c.become("n0 n1 n2")
}

// A server is dead only if it has been both absent from gossip and unresponsive to Raft for long
// enough.
func TestMembershipGone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newLeadership(slog.New(slog.DiscardHandler))
		v := clusterView{conf: raft.Configuration{Servers: []raft.Server{{ID: "a"}, {ID: "b"}}}}
		here := []gossip.Peer{{ID: "a"}, {ID: "b", State: gossip.Suspect}}
		left := []gossip.Peer{{ID: "a"}, {ID: "b", State: gossip.Left}}
		silent := func() {
			l.contact.observe(&raft.Observation{Data: raft.FailedHeartbeatObservation{PeerID: "b", LastContact: time.Now()}})
		}
		answers := func() { l.contact.observe(&raft.Observation{Data: raft.ResumedHeartbeatObservation{PeerID: "b"}}) }
		after := func(peers []gossip.Peer, seconds int) bool {
			for range seconds {
				v.peers = peers
				l.trackPresence(v)
				if l.contact.unreachableFor("b") > 0 {
					silent() // again
				}
				time.Sleep(time.Second)
			}
			return l.isGoneFor("b", 5*time.Second)
		}
		for _, step := range []struct {
			name    string
			before  func()
			peers   []gossip.Peer
			seconds int
			gone    bool
		}{
			{"well", func() {}, here, 10, false},
			{"silent to raft only", silent, here, 10, false},
			{"leaves gossip too", func() {}, left, 4, false},
			{"for long enough", func() {}, left, 1, true},
			{"answers raft only", answers, left, 10, false},
			{"silent again", silent, left, 4, false},
			{"for long enough again", func() {}, nil, 1, true}, // forgotten by gossip
			{"seen again", func() {}, here, 1, false},
			{"leaves again", func() {}, left, 4, false},
		} {
			step.before()
			if got := after(step.peers, step.seconds); got != step.gone {
				t.Errorf("%s: gone is %v, want %v", step.name, got, step.gone)
			}
		}
		// It is removed, and comes back with and without its state.
		v.conf.Servers = v.conf.Servers[:1]
		l.trackPresence(v)
		if len(l.absent) != 0 || l.returnedFor("b") != 0 {
			t.Errorf("remembers %v and %v, which are no servers", l.absent, l.returned)
		}
		here[1].HasState = true
		after(here, 3)
		if got := l.returnedFor("b"); got != 3*time.Second || l.returnedFor("a") != 0 {
			t.Errorf("back for %v, want 3s", got)
		}
		here[1].HasState = false
		after(here, 3)
		if got := l.returnedFor("b"); got != 0 {
			t.Errorf("back for %v without state", got)
		}
	})
}

func TestMembershipDead(t *testing.T) {
	t.Parallel() // it mostly waits
	c := newTestCluster(t)
	c.bootstrap(3)
	c.start("n3", "n3")
	c.become("n0 n1 n2 (n3)")

	first := c.follower()
	c.leave(first)
	first.stop()
	rest := slices.Sorted(maps.Keys(c.nodes))
	c.become(strings.Join(rest, " ")) // the spare votes in its place

	// A second dead server is not removed, because fewer than three would remain.
	second := c.follower()
	second.stop()
	c.stays(strings.Join(rest, " "), 1500*time.Millisecond)

	// The first server restarts. No operator removed it, so it is added again, and the second can
	// then be removed.
	c.restart(first, string(first.id()))
	c.become(strings.Join(slices.Sorted(maps.Keys(c.nodes)), " "))
}

func TestMembershipRemove(t *testing.T) {
	t.Parallel() // it mostly waits
	c := newSteadyCluster(t)
	c.bootstrap(3)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute) // The timeout only ends a test that hangs.
	defer cancel()
	if err := c.follower().Remove(ctx, "n0"); !errors.Is(err, hraft.ErrNotLeader) {
		t.Errorf("Remove at a follower = %v, want %v", err, hraft.ErrNotLeader)
	}
	if err := c.asLeader(func(l *testNode) error { return l.Remove(ctx, "stranger") }); !errors.Is(err, ErrUnknownMember) {
		t.Errorf("Remove of a stranger = %v, want %v", err, ErrUnknownMember)
	}

	// The leader hands over and is removed by its successor.
	var first *testNode
	var err error
	c.poll("a transfer ends in time", func() bool {
		first = c.leader()
		err = first.Remove(ctx, first.id())
		// The target of a transfer that has timed out may take over before the next attempt.
		wasDeposed := errors.Is(err, hraft.ErrNotLeader) && !strings.Contains(err.Error(), "led until now")
		return !errors.Is(err, ErrTransferFailed) && !wasDeposed
	})
	if !errors.Is(err, hraft.ErrNotLeader) {
		t.Fatalf("Remove of the leader = %v, want %v", err, hraft.ErrNotLeader)
	}
	if err := c.asLeader(func(l *testNode) error { return l.Remove(ctx, first.id()) }); err != nil {
		t.Fatalf("Remove at the next leader = %v", err)
	}
	c.poll("it knows", first.Removed)
	rest := slices.DeleteFunc([]string{"n0", "n1", "n2"}, func(s string) bool { return s == string(first.id()) })
	c.poll("the others know", func() bool { p, _ := c.leader().gossip.Peer(string(first.id())); return p.Removed })
	stays := func() { // not added again
		t.Helper()
		for end := time.Now().Add(300 * time.Millisecond); time.Now().Before(end); time.Sleep(5 * time.Millisecond) {
			if got := rafttest.FormatConfiguration(c.leader().Configuration()); got != strings.Join(rest, " ") {
				t.Fatalf("the leader has %s, want %v", got, rest)
			}
		}
	}
	stays()
	if err := c.asLeader(func(l *testNode) error { return l.Transfer(ctx, "stranger") }); !errors.Is(err, ErrUnknownMember) {
		t.Errorf("Transfer to a stranger = %v, want %v", err, ErrUnknownMember)
	}
	// Another leader does not add it either, because the server reports its own removal.
	if err := c.asLeader(func(l *testNode) error { return l.Transfer(ctx, "") }); err != nil {
		t.Fatal(err)
	}
	stays()

	// Added again on request.
	if err := c.asLeader(func(l *testNode) error { return l.Add(ctx, first.id()) }); err != nil {
		t.Fatalf("Add = %v", err)
	}
	c.become("n0 n1 n2") // promoted: three are odd
	c.poll("it knows", func() bool { return !first.Removed() })

	// With one of three voters down, neither of the other two can be removed, but the one that is
	// down can.
	down := c.follower()
	c.cut(down)
	c.poll("raft misses it", func() bool { return c.lost(down.id()) })
	for _, n := range c.nodes {
		if n == down {
			continue
		}
		if err := c.asLeader(func(l *testNode) error { return l.Remove(ctx, n.id()) }); !errors.Is(err, ErrQuorum) {
			t.Errorf("Remove(%s) with %s down = %v, want %v", n.id(), down.id(), err, ErrQuorum)
		}
	}
	if err := c.asLeader(func(l *testNode) error { return l.Remove(ctx, down.id()) }); err != nil {
		t.Errorf("Remove of the one that is down = %v", err)
	}
	// The server cannot receive the entry that removes it, so the leader notifies it.
	c.poll("it knows", down.Removed)
	if got := rafttest.FormatConfiguration(down.Configuration()); got != "n0 n1 n2" {
		t.Errorf("it has %s: it was not down", got)
	}
}

func TestMembershipTransfer(t *testing.T) {
	t.Parallel() // it mostly waits
	c := newSteadyCluster(t)
	c.bootstrap(3)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute) // The timeout only ends a test that hangs.
	defer cancel()
	if err := c.asLeader(func(l *testNode) error { return l.Transfer(ctx, l.id()) }); err != nil {
		t.Errorf("Transfer to itself = %v", err)
	}
	to := c.follower()
	var l *testNode
	if err := c.asLeader(func(n *testNode) error {
		l = n
		closed := 0 // idle connections that the other has closed
		ask := func(s raft.Server) error {
			closed++
			if closed <= stream.MaxIdleConns {
				return fmt.Errorf("read: %w", io.EOF)
			}
			return n.trans.TimeoutNow(s.ID, s.Address, &raft.TimeoutNowRequest{
				RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax},
			}, &raft.TimeoutNowResponse{})
		}
		n.electing.Store(&ask)
		return n.Transfer(ctx, to.id())
	}); err != nil {
		t.Fatalf("Transfer = %v", err)
	}
	c.poll("it leads", func() bool { return c.leader() == to })
	if err := l.Transfer(ctx, to.id()); !errors.Is(err, hraft.ErrNotLeader) {
		t.Errorf("Transfer at a follower = %v, want %v", err, hraft.ErrNotLeader)
	}
	c.poll("only the leader knows how others are", func() bool { return l.Health() == nil })
}

// Transfers to a node that is down, or that responds but does not take over, fail with an
// explanation and leave the cluster unchanged, however often they are tried. Commands are not
// paused for a target that is down.
func TestMembershipTransferToNobody(t *testing.T) {
	t.Parallel() // it mostly waits
	c := newSteadyCluster(t)
	c.bootstrap(3)
	dead := c.follower()
	dead.stop()
	l := c.leader()
	var held atomic.Int64 // how many pauses there were, and are
	var second error      // the result of a transfer that starts during another one
	pause := func(ctx context.Context) (func(), error) {
		held.Add(1)
		brief, cancel := context.WithTimeout(ctx, time.Millisecond)
		defer cancel()
		second = l.Transfer(brief, "")
		return func() { held.Add(1 << 32) }, nil
	}
	l.pausing.Store(&pause)
	for range 3 {
		err := l.Transfer(t.Context(), dead.id())
		if !errors.Is(err, ErrTransferFailed) || !strings.Contains(err.Error(), "no command had to wait") {
			t.Errorf("Transfer to a dead node = %v, want %v", err, ErrTransferFailed)
		}
	}
	if n := held.Load(); n != 0 {
		t.Errorf("commands were held up for a dead node")
	}

	var asked atomic.Bool
	hang := func(raft.Server) error { asked.Store(true); return nil }
	l.electing.Store(&hang)
	begin := time.Now()
	if err := l.Transfer(t.Context(), c.follower().id()); !errors.Is(err, ErrTransferFailed) {
		t.Errorf("Transfer to a node that hangs = %v, want %v", err, ErrTransferFailed)
	}
	c.poll("the target was asked to take over", asked.Load)
	if !errors.Is(second, ErrTransferFailed) || !errors.Is(second, context.DeadlineExceeded) {
		t.Errorf("a second transfer = %v, want it to wait for the first until its deadline", second)
	}
	if n := held.Load(); n != 1<<32+1 {
		t.Errorf("held up %d times, and released %d times", n&(1<<32-1), n>>32)
	}
	if err := l.node.Barrier(0).Error(); err != nil {
		t.Errorf("after %v the leader refuses: %v", time.Since(begin), err)
	}
}

func TestMembershipConfigValidate(t *testing.T) {
	c := quickMembership()
	c.ID, c.Stats, c.Elect, c.Pause = "a", newTestCluster(t).stats, (&testNode{}).elect, (&testNode{}).pause
	c.CanVote = newTestCluster(t).canVote
	if err := c.Validate(); err != nil {
		t.Fatal(err)
	}
	err := Config{MaxVoters: 4, MinServers: -1}.Validate()
	for _, want := range []string{"no server id", "max voters 4", "min servers -1", "durations", "no way to query"} {
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("Validate() = %v, lacks %q", err, want)
		}
	}
	if _, err := New(Config{}, nil, nil, slog.New(slog.DiscardHandler)); err == nil {
		t.Error("made without configuration")
	}
}

// While a voter is removed, another server gets its vote first. So there are never fewer voters
// than before, whenever the leader fails.
func TestMembershipPromotesSpareFirst(t *testing.T) {
	t.Parallel() // it mostly waits
	c := newSteadyCluster(t)
	c.bootstrap(3)
	c.start("n3", "n3")
	c.become("n0 n1 n2 (n3)")
	c.poll("n3 is well", func() bool { return c.leader().Health()["n3"] })
	gone := c.follower()
	if err := c.asLeader(func(l *testNode) error { return l.Remove(t.Context(), gone.id()) }); err != nil {
		t.Fatal(err)
	}
	rest := slices.DeleteFunc([]string{"n0", "n1", "n2", "n3"}, func(s string) bool { return s == string(gone.id()) })
	delete(c.nodes, string(gone.id()))
	c.become(strings.Join(rest, " "))
	logs := c.leader().store
	last, _ := logs.LastIndex()
	var all []string
	for i := uint64(1); i <= last; i++ {
		var l raft.Log
		if err := logs.GetLog(i, &l); err != nil {
			t.Fatal(err)
		}
		if l.Type != raft.LogConfiguration {
			continue
		}
		conf := raft.DecodeConfiguration(l.Data)
		all = append(all, fmt.Sprint(rafttest.FormatConfiguration(conf)))
		if len(hraft.Voters(conf)) < 3 {
			t.Errorf("only %d voters in %q", len(hraft.Voters(conf)), all)
		}
	}
}
