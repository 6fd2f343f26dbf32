package membership

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/gossip"
	"github.com/tkcoord/tkcoord/transport/internal/hraft"
	"github.com/tkcoord/tkcoord/transport/internal/rafttest"
)

// A testNode is a node with everything that membership needs: raft in memory,
// gossip on a loopback port, and a loop that leads while raft does.
type testNode struct {
	*Controller
	node    *raft.Raft
	config  raft.Config
	store   *raft.InmemStore // log and stable store
	snaps   *raft.InmemSnapshotStore
	trans   *raft.InmemTransport
	address raft.ServerAddress
	gossip  *gossip.Gossip
	stop    func()

	expelled atomic.Pointer[time.Time] // see testDirectory

	// If set, these functions replace elect and pause.
	electing atomic.Pointer[func(raft.Server) error]
	pausing  atomic.Pointer[func(context.Context) (func(), error)]
}

func (n *testNode) id() raft.ServerID { return n.config.LocalID }

// testDirectory replaces the real directory, which needs Raft connections over TCP.
type testDirectory struct {
	*gossip.Gossip
	cluster *testCluster
	node    *testNode
}

func (g testDirectory) NotifyRemoved(_ context.Context, id string) error {
	p, _ := g.Peer(id)
	g.cluster.mu.Lock()
	defer g.cluster.mu.Unlock()
	to := g.cluster.ids[raft.ServerAddress(p.RaftAddress)]
	if to == nil || string(to.id()) != id {
		return ErrUnknownMember
	}
	now := time.Now()
	to.expelled.Store(&now)
	return nil
}

func (g testDirectory) RemovalNotifiedAt() time.Time {
	if at := g.node.expelled.Load(); at != nil {
		return *at
	}
	return time.Time{}
}

// A testCluster is a set of testNodes.
type testCluster struct {
	t     testing.TB
	nodes map[string]*testNode // those that run
	// steady is true if the cluster was made by newSteadyCluster.
	steady bool

	mu  sync.Mutex                       // guards ids
	ids map[raft.ServerAddress]*testNode // the node at each address, for the nodes' goroutines
}

// clusterSlots bounds the number of test clusters that run concurrently. Their timeouts are short,
// so more of them would cause elections on a busy machine.
var clusterSlots = make(chan struct{}, 2)

func newTestCluster(t testing.TB) *testCluster {
	clusterSlots <- struct{}{}
	t.Cleanup(func() { <-clusterSlots })
	return &testCluster{t: t, nodes: map[string]*testNode{}, ids: map[raft.ServerAddress]*testNode{}}
}

// newSteadyCluster returns a cluster that neither changes its leader nor declares a node dead when
// the process stalls for several seconds. It is for tests that do not stop the leader.
func newSteadyCluster(t testing.TB) *testCluster {
	c := newTestCluster(t)
	c.steady = true
	return c
}

func quickMembership() Config {
	c := DefaultConfig()
	c.Interval = 20 * time.Millisecond
	c.StableFor = 100 * time.Millisecond
	c.MaxSilence = 500 * time.Millisecond
	c.DeadAfter = 800 * time.Millisecond
	c.RemovedAfter = 500 * time.Millisecond
	return c
}

// start runs a node with an empty disk, at the raft address, which is usually its
// id.
func (c *testCluster) start(id, address string) *testNode {
	c.t.Helper()
	n := &testNode{config: *raft.DefaultConfig(), store: raft.NewInmemStore(), snaps: raft.NewInmemSnapshotStore()}
	n.config.LocalID, n.config.ShutdownOnRemove = raft.ServerID(id), false
	n.config.Logger = hraft.NewLogger(slog.New(slog.DiscardHandler))
	n.config.HeartbeatTimeout, n.config.ElectionTimeout, n.config.LeaderLeaseTimeout = 250*time.Millisecond, 250*time.Millisecond,
		200*time.Millisecond
	if c.steady {
		n.config.HeartbeatTimeout, n.config.ElectionTimeout, n.config.LeaderLeaseTimeout = 5*time.Second, 5*time.Second, 5*time.Second
	}
	n.config.CommitTimeout = 5 * time.Millisecond
	return c.run(n, address)
}

// restart runs a stopped node again, with what it had on disk.
func (c *testCluster) restart(n *testNode, address string) *testNode {
	c.t.Helper()
	return c.run(&testNode{config: n.config, store: n.store, snaps: n.snaps}, address)
}

func (c *testCluster) run(n *testNode, address string) *testNode {
	t := c.t
	t.Helper()
	n.address, n.trans = raft.NewInmemTransport(raft.ServerAddress(address))
	hadState, err := raft.HasExistingState(n.store, n.store, n.snaps)
	if err != nil {
		t.Fatal(err)
	}
	n.node, err = raft.NewRaft(&n.config, &raft.MockFSM{}, n.store, n.store, n.snaps, testTransport{n.trans, c})
	if err != nil {
		t.Fatal(err)
	}
	var seeds []string
	for _, other := range c.nodes {
		seeds = append(seeds, other.gossip.Address())
	}
	gc := gossip.DefaultConfig()
	gc.NodeID, gc.Cluster, gc.Bind, gc.Join = string(n.id()), "test", "127.0.0.1:0", seeds
	gc.JoinRetry, gc.Timing = 20*time.Millisecond, rafttest.QuickGossip
	if c.steady {
		gc.Timing = rafttest.PatientGossip
	}
	gc.RaftAddress, gc.HasState = address, hadState
	if hadState {
		gc.ClusterID = testClusterID
	}
	out := &rafttest.LogBuffer{}
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("log of %s:\n%s", n.id(), out)
		}
	})
	n.gossip, err = gossip.Open(gc, out.Logger())
	if err != nil {
		t.Fatal(err)
	}
	mc := quickMembership()
	mc.ID, mc.Stats, mc.CanVote = n.id(), c.stats, c.canVote
	mc.Elect, mc.Pause = n.elect, n.pause
	n.Controller, err = New(mc, n.node, testDirectory{n.gossip, c, n}, out.Logger())
	if err != nil {
		t.Fatal(err)
	}
	c.mu.Lock()
	c.ids[n.address] = n
	c.mu.Unlock()
	c.nodes[string(n.id())] = n
	c.heal(n)
	n.stop = c.loops(n)
	t.Cleanup(n.stop)
	return n
}

// cut disconnects a node's Raft transport and leaves its gossip running.
func (c *testCluster) cut(n *testNode) {
	n.trans.DisconnectAll()
	for _, other := range c.nodes {
		other.trans.Disconnect(n.address)
	}
}

func (c *testCluster) heal(n *testNode) {
	for _, other := range c.nodes {
		if other != n {
			n.trans.Connect(other.address, other.trans)
			other.trans.Connect(n.address, n.trans)
		}
	}
}

// A testTransport makes sure that the right server answers, as stream.Layer does.
type testTransport struct {
	*raft.InmemTransport
	cluster *testCluster
}

var errSomebodyElse = errors.New("another server is at that address")

// check finds out who is at an address.
func (t testTransport) check(id raft.ServerID, at raft.ServerAddress) error {
	t.cluster.mu.Lock()
	defer t.cluster.mu.Unlock()
	if n := t.cluster.ids[at]; n != nil && n.id() != id {
		return errSomebodyElse
	}
	return nil
}

func (t testTransport) AppendEntries(
	id raft.ServerID, at raft.ServerAddress, args *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse,
) error {
	if err := t.check(id, at); err != nil {
		return err
	}
	return t.InmemTransport.AppendEntries(id, at, args, resp)
}

func (t testTransport) AppendEntriesPipeline(raft.ServerID, raft.ServerAddress) (raft.AppendPipeline, error) {
	return nil, raft.ErrPipelineReplicationNotSupported
}

func (t testTransport) RequestVote(
	id raft.ServerID, at raft.ServerAddress, args *raft.RequestVoteRequest, resp *raft.RequestVoteResponse,
) error {
	if err := t.check(id, at); err != nil {
		return err
	}
	return t.InmemTransport.RequestVote(id, at, args, resp)
}

func (t testTransport) RequestPreVote(
	id raft.ServerID, at raft.ServerAddress, args *raft.RequestPreVoteRequest, resp *raft.RequestPreVoteResponse,
) error {
	if err := t.check(id, at); err != nil {
		return err
	}
	return t.InmemTransport.RequestPreVote(id, at, args, resp)
}

// elect has another node call an election.
func (n *testNode) elect(s raft.Server) error {
	if f := n.electing.Load(); f != nil {
		return (*f)(s)
	}
	req := &raft.TimeoutNowRequest{RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax}}
	return n.trans.TimeoutNow(s.ID, s.Address, req, &raft.TimeoutNowResponse{})
}

func (n *testNode) pause(ctx context.Context) (resume func(), err error) {
	if f := n.pausing.Load(); f != nil {
		return (*f)(ctx)
	}
	return func() {}, nil
}

// loops starts a node's background loops, and returns a function that stops them.
func (c *testCluster) loops(n *testNode) func() {
	ctx, cancel := context.WithCancel(context.Background())
	var all sync.WaitGroup
	for _, run := range []func(context.Context) error{n.gossip.Run, n.Run} {
		all.Go(func() {
			if err := run(ctx); err != nil {
				c.t.Errorf("Run of %s: %v", n.id(), err)
			}
		})
	}
	all.Go(func() {
		for ctx.Err() == nil {
			if n.node.State() == raft.Leader {
				c.lead(ctx, n)
			}
			if n.node.AppliedIndex() > 1 { // beyond the configuration that all bootstrapped with
				if err := n.gossip.SetClusterID(testClusterID); err != nil {
					c.t.Error(err)
				}
			}
			time.Sleep(time.Millisecond)
		}
	})
	return sync.OnceFunc(func() {
		cancel()
		all.Wait()
		if err := n.gossip.Close(); err != nil {
			c.t.Error(err)
		}
		c.cut(n)
		c.mu.Lock()
		delete(c.ids, n.address)
		c.mu.Unlock()
		delete(c.nodes, string(n.id()))
		if err := n.node.Shutdown().Error(); err != nil {
			c.t.Error(err)
		}
		n.trans.Close()
	})
}

// lead runs Controller.Lead until the node loses leadership. It publishes the cluster id, which
// only the leader needs to know.
func (c *testCluster) lead(ctx context.Context, n *testNode) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if err := n.node.Barrier(time.Second).Error(); err != nil {
		return
	}
	if err := n.gossip.SetClusterID(testClusterID); err != nil {
		c.t.Error(err)
	}
	go func() {
		for n.node.State() == raft.Leader && ctx.Err() == nil {
			time.Sleep(time.Millisecond)
		}
		cancel()
	}()
	if err := n.Lead(ctx); err != nil {
		c.t.Errorf("Lead of %s: %v", n.id(), err)
	}
}

// testClusterID is what the nodes learn from the log as the cluster's id.
const testClusterID = "test"

var errDown = errors.New("down")

func (c *testCluster) stats(_ context.Context, p gossip.Peer) (lastIndex, lastTerm uint64, err error) {
	c.mu.Lock()
	n := c.ids[raft.ServerAddress(p.RaftAddress)]
	c.mu.Unlock()
	if n == nil || string(n.id()) != p.ID {
		return 0, 0, errDown
	}
	var l raft.Log
	lastIndex = n.node.LastIndex()
	err = n.store.GetLog(lastIndex, &l)
	return lastIndex, l.Term, err
}

func (c *testCluster) canVote(ctx context.Context, p gossip.Peer) bool {
	_, _, err := c.stats(ctx, p)
	return err == nil
}

// poll is like rafttest.PollUntil, with a timeout that allows for a dozen elections on a busy
// machine.
func (c *testCluster) poll(what string, cond func() bool) {
	c.t.Helper()
	for deadline := time.Now().Add(30 * time.Second); !cond(); time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			c.t.Fatalf("not within 30 s: %s", what)
		}
	}
}

// leader waits for a leader among the running nodes.
func (c *testCluster) leader() *testNode {
	c.t.Helper()
	var found *testNode
	c.poll("a leader", func() bool {
		for _, n := range c.nodes {
			if n.lead.Load() != nil {
				found = n
				return true
			}
		}
		return false
	})
	return found
}

// become waits until all running nodes have the configuration want.
func (c *testCluster) become(want string) {
	c.t.Helper()
	c.poll(want, func() bool {
		for _, n := range c.nodes {
			if rafttest.FormatConfiguration(n.Configuration()) != want {
				return false
			}
		}
		return true
	})
}

// stays checks that the configuration remains want for the duration d.
func (c *testCluster) stays(want string, d time.Duration) {
	c.t.Helper()
	for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(5 * time.Millisecond) {
		for _, n := range c.nodes {
			if got := rafttest.FormatConfiguration(n.Configuration()); got != want {
				c.t.Fatalf("%s has %s, want %s", n.id(), got, want)
			}
		}
	}
}

// bootstrap starts n nodes and makes them one cluster.
func (c *testCluster) bootstrap(n int) {
	c.t.Helper()
	var ids []string
	var conf raft.Configuration
	for i := range n {
		id := fmt.Sprintf("n%d", i)
		c.start(id, id)
		ids = append(ids, id)
		conf.Servers = append(conf.Servers, raft.Server{ID: raft.ServerID(id), Address: raft.ServerAddress(id)})
	}
	if err := c.nodes["n0"].node.BootstrapCluster(conf).Error(); err != nil {
		c.t.Fatal(err)
	}
	if c.steady {
		for _, node := range c.nodes {
			c.poll("gossip shows all nodes", func() bool { return len(node.gossip.Members()) == n })
		}
		rafttest.StartElection(c.t, c.nodes["n0"].trans)
	}
	c.become(strings.Join(ids, " "))
}

// leave announces through gossip that a node is leaving. On a busy machine, some nodes may miss the
// announcement.
func (c *testCluster) leave(n *testNode) {
	if err := n.gossip.Leave(6 * time.Second); err != nil {
		c.t.Log(err)
	}
}

// asLeader retries a request on the current leader, as a client does. If a removal had an unknown
// outcome and the server is then unknown, the removal has succeeded.
func (c *testCluster) asLeader(request func(*testNode) error) error {
	c.t.Helper()
	var err error
	unknown := false
	c.poll("a leader's answer", func() bool {
		err = request(c.leader())
		unknown = unknown || errors.Is(err, hraft.ErrOutcomeUnknown)
		return !errors.Is(err, hraft.ErrNotLeader) && !errors.Is(err, hraft.ErrOutcomeUnknown)
	})
	if unknown && errors.Is(err, ErrUnknownMember) {
		return nil
	}
	return err
}

// follower returns a running voter other than the leader and those named.
func (c *testCluster) follower(except ...string) *testNode {
	c.t.Helper()
	l := c.leader()
	for id, n := range c.nodes {
		s, _ := hraft.FindServer(l.Configuration(), n.id())
		if n != l && s.Suffrage == raft.Voter && s.ID != "" && !slices.Contains(except, id) {
			return n
		}
	}
	c.t.Fatal("no follower")
	return nil
}

// lost reports whether the leader finds that a server does not answer.
func (c *testCluster) lost(id raft.ServerID) bool {
	for _, n := range c.nodes {
		if l := n.lead.Load(); l != nil {
			return l.contact.unreachableFor(id) > 0
		}
	}
	return false
}
