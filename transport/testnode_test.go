package transport

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/memberlist"
	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/ports"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/transport/internal/rafttest"
	"github.com/tkcoord/tkcoord/transport/membership"
	"github.com/tkcoord/tkcoord/transport/stream"
)

// A testNode is a whole node with real stores, streams and gossip on loopback
// ports. Only gRPC is left out: peers ask each other directly.
type testNode struct {
	*Node
	cluster *testNodes
	wall    *atomic.Int64 // added to the wall clock, ms
	out     *rafttest.LogBuffer
	cfg     NodeConfig
	fatal   atomic.Pointer[error]
	conns   connRecorder
	halt    func()
}

// calmTiming returns gossip settings that do not declare a merely slow node dead.
func calmTiming() *memberlist.Config {
	c := memberlist.DefaultLANConfig()
	c.GossipInterval = 20 * time.Millisecond
	c.PushPullInterval = 2 * time.Second
	c.ProbeInterval = 300 * time.Millisecond // so a node that is gone is dead after 1.2 s, not 4
	return c
}

// eventually is rafttest.PollUntil for whole nodes, which take longer.
func eventually(t testing.TB, what string, cond func() bool) {
	t.Helper()
	for deadline := time.Now().Add(30 * time.Second); !cond(); time.Sleep(2 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("not within 30 s: %s", what)
		}
	}
}

// These are the values of NodeConfig.Heartbeat in tests.
const (
	// steadyHeartbeat keeps the leader in place while the process stalls for several seconds. The
	// first election, transfers and fast failovers do not wait for it.
	steadyHeartbeat = 5 * time.Second
	// quickHeartbeat is for clusters that have to wait for Raft's timeout to elect a leader. If such
	// a cluster has several voters, its test must allow for a change of leader at any time.
	quickHeartbeat = time.Second
)

var errDown = errors.New("down")

// testNodes form one cluster.
type testNodes struct {
	t     testing.TB
	nodes []*testNode

	mu   sync.Mutex // guards the rest
	deaf map[string]bool
}

// newTestNodes starts n nodes and bootstraps a cluster of them with the given policies. setup, if
// not nil, may change the configuration of each node.
func newTestNodes(t testing.TB, n int, setup func(*NodeConfig), policies ...policy.Policy) *testNodes {
	t.Helper()
	c := openTestNodes(t, n, setup)
	c.bootstrap(policies...)
	return c
}

// bootstrapConfig returns a BootstrapConfig that names all nodes.
func (c *testNodes) bootstrapConfig(policies ...policy.Policy) BootstrapConfig {
	f := BootstrapConfig{Settings: fsm.DefaultSettings(), Policies: policies}
	for _, n := range c.nodes {
		f.Nodes = append(f.Nodes, n.cfg.GRPCAddress)
	}
	return f
}

// bootstrap makes a cluster of all nodes.
func (c *testNodes) bootstrap(policies ...policy.Policy) {
	c.t.Helper()
	c.bootstrapWith(c.bootstrapConfig(policies...))
}

// bootstrapWith makes the cluster that cfg describes.
func (c *testNodes) bootstrapWith(cfg BootstrapConfig) {
	c.t.Helper()
	eventually(c.t, "the cluster is bootstrapped", func() bool {
		_, err := c.nodes[0].Bootstrap(c.t.Context(), cfg)
		if errors.Is(err, ErrBootstrapAborted) { // On a busy machine, a node may not have responded within peerTimeout.
			c.t.Log(err)
			return false
		}
		if err != nil {
			c.t.Fatal(err)
		}
		return true
	})
}

// openTestNodes starts n nodes that belong to no cluster yet.
func openTestNodes(t testing.TB, n int, setup func(*NodeConfig)) *testNodes {
	t.Helper()
	c := &testNodes{t: t, deaf: map[string]bool{}}
	dir := t.TempDir() // NB: before the cleanup, so that it is removed after it
	t.Cleanup(c.stop)
	for i := range n {
		id := fmt.Sprintf("n%d", i)
		node := &testNode{cluster: c, wall: &atomic.Int64{}, out: &rafttest.LogBuffer{}, cfg: DefaultNodeConfig()}
		cfg := &node.cfg
		cfg.ID, cfg.Cluster, cfg.DataDir, cfg.GRPCAddress = id, "test", filepath.Join(dir, id), "grpc-"+id
		cfg.DigestEvery, cfg.RaftDial = 0, node.conns.dial
		cfg.Heartbeat = steadyHeartbeat
		cfg.steerEvery, cfg.stableFor = 50*time.Millisecond, 100*time.Millisecond
		cfg.Gossip.Bind, cfg.Gossip.Timing = ports.Must(t), calmTiming
		cfg.Gossip.JoinRetry, cfg.Gossip.Rejoin = 20*time.Millisecond, 300*time.Millisecond
		for _, other := range c.nodes {
			cfg.Gossip.Join = append(cfg.Gossip.Join, other.cfg.Gossip.Bind)
		}
		system := cfg.Clocks.Wall
		cfg.Clocks.Wall = func() clock.Millis { return system() + clock.Millis(node.wall.Load()) }
		cfg.Fatal = func(err error) { node.fatal.Store(&err) }
		cfg.Log = slog.New(slog.NewTextHandler(node.out, nil))
		if setup != nil {
			setup(cfg)
		}
		c.nodes = append(c.nodes, node)
		node.start()
	}
	return c
}

// start opens the node, on the ports and the directory that it had before.
func (n *testNode) start() {
	t := n.cluster.t
	t.Helper()
	at := n.cfg.RaftAddress
	if at == "" {
		at = ports.Must(t)
	}
	l, err := net.Listen("tcp", at)
	if err != nil {
		t.Fatal(err)
	}
	n.cfg.RaftListener, n.cfg.RaftAddress = recordingListener{l, &n.conns}, l.Addr().String()
	node, err := OpenNode(n.cfg)
	if err != nil {
		t.Fatal(err)
	}
	n.cluster.mu.Lock()
	n.Node, n.cfg.Gossip.Bind = node, node.Addresses().Gossip
	n.cluster.mu.Unlock()
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- node.Run(ctx, n.cluster) }()
	n.halt = sync.OnceFunc(func() {
		cancel()
		if err := errors.Join(<-ended, node.Close()); err != nil {
			t.Errorf("node %s: %v", n.cfg.ID, err)
		}
	})
}

// stop stops all nodes concurrently. If the test has failed, it prints their logs. Nodes that start
// again afterwards use quickHeartbeat, because only Raft's timeout starts their next election.
func (c *testNodes) stop() {
	var all sync.WaitGroup
	for _, n := range c.nodes {
		all.Go(n.halt)
	}
	all.Wait()
	for _, n := range c.nodes {
		n.cfg.Heartbeat = quickHeartbeat
		if c.t.Failed() {
			c.t.Logf("%s said:\n%s", n.cfg.ID, n.out)
		}
	}
}

// ready waits until all nodes serve and returns the leader.
func (c *testNodes) ready() *testNode {
	c.t.Helper()
	eventually(c.t, "all nodes serve", func() bool {
		return !slices.ContainsFunc(c.nodes, func(n *testNode) bool { return n.CheckJoined() != nil })
	})
	return c.leader()
}

// leader waits for a node that leads.
func (c *testNodes) leader() (leader *testNode) {
	c.t.Helper()
	eventually(c.t, "a leader", func() bool {
		i := slices.IndexFunc(c.nodes, func(n *testNode) bool { return n.leading.Load() })
		if i >= 0 {
			leader = c.nodes[i]
		}
		return i >= 0
	})
	return leader
}

// followers returns the nodes other than n.
func (c *testNodes) followers(n *testNode) []*testNode {
	return slices.DeleteFunc(slices.Clone(c.nodes), func(o *testNode) bool { return o == n })
}

// drop removes a node from the set, so that its peers no longer reach it.
func (c *testNodes) drop(n *testNode) {
	rest := c.followers(n)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.nodes = rest
}

// asLeader makes a request at the current leader and returns its error. It repeats the request only
// after a failure that a change of leader or a busy machine can cause.
func (c *testNodes) asLeader(request func(leader *testNode) error) (err error) {
	c.t.Helper()
	eventually(c.t, "a leader responds", func() bool {
		err = request(c.leader())
		return !errors.Is(err, ErrNotLeader) && !errors.Is(err, ErrOutcomeUnknown) && !errors.Is(err, ErrOverloaded)
	})
	return err
}

// propose proposes a command at the current leader.
func (c *testNodes) propose(cmd fsm.Command) (a Applied, err error) {
	c.t.Helper()
	err = c.asLeader(func(leader *testNode) error {
		a, err = leader.Propose(c.t.Context(), cmd)
		return err
	})
	return a, err
}

// must applies a command through the current leader.
func (c *testNodes) must(cmd fsm.Command) Applied {
	c.t.Helper()
	a, err := c.propose(cmd)
	if err := errors.Join(err, a.Err); err != nil {
		c.t.Fatalf("%T: %v", cmd, err)
	}
	return a
}

// compare makes the current leader compare the digests of the replicas.
func (c *testNodes) compare() (r DigestReport) {
	c.t.Helper()
	if err := c.asLeader(func(leader *testNode) (err error) {
		r, err = leader.CompareDigests(c.t.Context())
		return err
	}); err != nil {
		c.t.Fatalf("CompareDigests: %v", err)
	}
	return r
}

// remove removes a node through the current leader.
func (c *testNodes) remove(n *testNode) {
	c.t.Helper()
	var err error
	eventually(c.t, "the leader reaches a majority of the remaining voters", func() bool {
		err = c.asLeader(func(leader *testNode) error { return leader.Remove(c.t.Context(), n.cfg.ID) })
		return !errors.Is(err, membership.ErrQuorum)
	})
	if err != nil {
		c.t.Fatalf("Remove(%s) = %v", n.cfg.ID, err)
	}
}

// silence sets whether a node ignores its peers' requests.
func (c *testNodes) silence(n *testNode, deaf bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.deaf[n.cfg.GRPCAddress] = deaf
}

func (c *testNodes) at(address string) (*Node, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, n := range c.nodes {
		if n.cfg.GRPCAddress == address && !c.deaf[address] {
			return n.Node, nil
		}
	}
	return nil, errDown
}

// Stats implements Peers.
func (c *testNodes) Stats(_ context.Context, address string) (PeerStats, error) {
	n, err := c.at(address)
	if err != nil {
		return PeerStats{}, err
	}
	s := n.Status()
	return PeerStats{
		ID: s.ID, LastTerm: s.LastTerm, LastIndex: s.LastIndex, AppliedIndex: s.AppliedIndex, Wall: s.Wall, Newest: fsm.NewestFormat,
		Clock: s.Clock, NameConflict: s.NameConflict, Disk: s.Disk, Reference: s.Reference, Speed: s.Speed,
		ServerID: n.OwnServerID(), NeverVotes: n.NeverVotes(),
	}, nil
}

// Tick implements Peers.
func (c *testNodes) Tick(_ context.Context, address string) (uint64, error) {
	n, err := c.at(address)
	if err != nil {
		return 0, err
	}
	return n.Tick(), nil
}

// LeaderGone implements Peers.
func (c *testNodes) LeaderGone(ctx context.Context, address, id string, term uint64, cand Candidate) (LeaderGoneReply, error) {
	n, err := c.at(address)
	if err != nil {
		return LeaderGoneReply{}, err
	}
	return n.LeaderGone(ctx, id, term, cand), nil
}

// Disconnect implements Peers. The nodes call each other without connections.
func (*testNodes) Disconnect(string) {}

// PrepareBootstrap implements Peers, as does StageBootstrap.
func (c *testNodes) PrepareBootstrap(_ context.Context, address string, req PrepareRequest) (Promise, error) {
	n, err := c.at(address)
	if err != nil {
		return Promise{}, err
	}
	return n.PrepareBootstrap(req), nil
}

func (c *testNodes) StageBootstrap(_ context.Context, address string, entry []byte) error {
	n, err := c.at(address)
	if err != nil {
		return err
	}
	return n.StageBootstrap(entry)
}

// Digest implements Peers.
func (c *testNodes) Digest(_ context.Context, address string, index uint64) (string, error) {
	n, err := c.at(address)
	if err != nil {
		return "", err
	}
	d, _ := n.Replica().DigestAt(index)
	return d, nil
}

// entries returns what the node's log holds for the state machine.
func (n *testNode) entries() (all []fsm.Entry) {
	t := n.cluster.t
	t.Helper()
	last := n.raft.AppliedIndex()
	for i := uint64(1); i <= last; i++ {
		var l raft.Log
		if err := n.stores.Log.GetLog(i, &l); err != nil {
			t.Fatalf("entry %d: %v", i, err)
		}
		if l.Type != raft.LogCommand || fsm.IsVoid(l.Data, l.Term) {
			continue
		}
		e, err := fsm.Decode(l.Data)
		if err != nil {
			t.Fatalf("entry %d: %v", i, err)
		}
		all = append(all, e)
	}
	return all
}

// rewrite replaces the node's state with the result of replaying its log with some commands
// changed, to simulate a bug or faulty memory.
func (n *testNode) rewrite(change func(fsm.Command) fsm.Command) {
	t := n.cluster.t
	t.Helper()
	r := n.replica
	r.mu.Lock()
	defer r.mu.Unlock()
	m := fsm.New()
	for i := uint64(1); i <= r.machine.Index(); i++ {
		var l raft.Log
		if err := n.stores.Log.GetLog(i, &l); err != nil {
			t.Fatalf("entry %d: %v", i, err)
		}
		if l.Type != raft.LogCommand || fsm.IsVoid(l.Data, l.Term) {
			continue
		}
		e, err := fsm.Decode(l.Data)
		if err != nil {
			t.Fatalf("entry %d: %v", i, err)
		}
		var b fsm.Batch
		for _, c := range e.Commands {
			b.Add(change(c))
		}
		if _, err := m.Apply(i, b.Finish(e.Stamp, e.Proposer), false); err != nil {
			t.Fatal(err)
		}
	}
	r.machine = m
}

// listenAgain listens at an address that a stopped node had.
func listenAgain(t testing.TB, at string) net.Listener {
	t.Helper()
	l, err := net.Listen("tcp", at)
	if err != nil {
		t.Fatal(err)
	}
	return l
}

// A connRecorder remembers the Raft connections that a node has dialled or accepted.
type connRecorder struct {
	mu  sync.Mutex // guards all
	all []*net.TCPConn
}

func (r *connRecorder) record(c net.Conn, err error) (net.Conn, error) {
	if err != nil {
		return nil, err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.all = append(r.all, c.(*net.TCPConn))
	return c, nil
}

func (r *connRecorder) dial(hostport string, timeout time.Duration) (net.Conn, error) {
	return r.record(stream.DialTCP(hostport, timeout))
}

// open returns the connections that the node has not closed.
func (r *connRecorder) open() []*net.TCPConn {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(r.all), func(c *net.TCPConn) bool { return !isOpen(c) })
}

// isOpen sets an option to its default value, which fails only on a closed connection.
func isOpen(c *net.TCPConn) bool { return !errors.Is(c.SetNoDelay(true), net.ErrClosed) }

type recordingListener struct {
	net.Listener
	conns *connRecorder
}

func (l recordingListener) Accept() (net.Conn, error) { return l.conns.record(l.Listener.Accept()) }
