package rafttest

import (
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/internal/hraft"
)

// An FSM is a raft.FSM whose state is the list of the commands that it has applied.
type FSM struct {
	Applied hraft.AppliedIndex
	Gate    chan struct{} // if not nil, each Apply takes one token

	mu   sync.Mutex // guards list
	list []string
}

// Apply implements raft.FSM.
func (f *FSM) Apply(l *raft.Log) any {
	if f.Gate != nil {
		<-f.Gate
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	f.list = append(f.list, string(l.Data))
	f.Applied.Advance(l.Index)
	return len(f.list)
}

// Snapshot implements raft.FSM.
func (f *FSM) Snapshot() (raft.FSMSnapshot, error) { return listSnapshot(f.Contents()), nil }

// Restore implements raft.FSM.
func (f *FSM) Restore(r io.ReadCloser) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.list = nil
	return json.NewDecoder(r).Decode(&f.list)
}

// Contents returns the commands that were applied, in order.
func (f *FSM) Contents() []string {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.Clone(f.list)
}

// ExpectContents waits until f has applied the command at index, and checks that its contents are then want.
func (f *FSM) ExpectContents(t testing.TB, index uint64, want []string) {
	t.Helper()
	PollUntil(t, fmt.Sprintf("entry %d is applied", index), func() bool { return f.Applied.Load() >= index })
	if got := f.Contents(); !slices.Equal(got, want) {
		t.Errorf("after entry %d the state is %q, want %q", index, got, want)
	}
}

type listSnapshot []string

func (s listSnapshot) Persist(sink raft.SnapshotSink) error {
	if err := json.NewEncoder(sink).Encode([]string(s)); err != nil {
		return err
	}
	return sink.Close()
}

func (s listSnapshot) Release() {}

// A Transport is Raft's in-memory transport with two properties of stream.Transport: it does not
// pipeline, and it records acknowledgements. A test can delay the responses of a peer with Hold.
type Transport struct {
	*raft.InmemTransport
	Acks hraft.Acks

	mu      sync.Mutex                      // guards held
	held    map[raft.ServerID]chan struct{} // closed to release the peer's responses
	Waiting atomic.Int64                    // number of successful responses that Hold has delayed
}

// Hold delays the responses of a peer until release is called.
func (m *Transport) Hold(t testing.TB, peer raft.ServerID) (release func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	gate := make(chan struct{})
	m.held[peer] = gate
	release = sync.OnceFunc(func() { close(gate) })
	t.Cleanup(release) // otherwise Raft could not shut down
	return release
}

// AppendEntriesPipeline implements raft.Transport.
func (m *Transport) AppendEntriesPipeline(raft.ServerID, raft.ServerAddress) (raft.AppendPipeline, error) {
	return nil, raft.ErrPipelineReplicationNotSupported
}

// AppendEntries implements raft.Transport.
func (m *Transport) AppendEntries(
	id raft.ServerID, target raft.ServerAddress, args *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse,
) error {
	return m.Acks.Track(id, args, resp, func() error {
		err := m.InmemTransport.AppendEntries(id, target, args, resp)
		m.mu.Lock()
		hold := m.held[id]
		m.mu.Unlock()
		if hold != nil {
			if err == nil {
				m.Waiting.Add(1)
			}
			<-hold
		}
		return err
	})
}

// A Node is a raft node without disk or network.
type Node struct {
	*raft.Raft
	Config    raft.Config
	FSM       *FSM
	Logs      raft.LogStore
	Stable    raft.StableStore
	Snapshots raft.SnapshotStore
	Transport *Transport
	Address   raft.ServerAddress
}

// NewNode returns the node "n<i>" with empty stores. It has not started yet.
func NewNode(i int) *Node {
	s := raft.NewInmemStore()
	n := &Node{Config: NewConfig(i), FSM: &FSM{}, Logs: s, Stable: s, Snapshots: raft.NewInmemSnapshotStore()}
	n.ResetTransport()
	return n
}

// A Cluster is a list of nodes. Its methods name a node by its index.
type Cluster []*Node

// NewCluster starts n connected nodes that form a cluster, which node 0
// leads. Timeouts are so long that leadership does not change by itself, however
// busy the machine is; see Node.ShortenTimeouts. setup, if not nil, may change a
// node before it starts.
func NewCluster(t testing.TB, n int, setup func(i int, n *Node)) Cluster {
	t.Helper()
	var c Cluster
	var members raft.Configuration
	for i := range n {
		node := NewNode(i)
		if setup != nil {
			setup(i, node)
		}
		c = append(c, node)
		members.Servers = append(members.Servers, raft.Server{ID: node.Config.LocalID, Address: node.Address})
	}
	for i := range c {
		c.Connect(i)
		c[i].Start(t)
	}
	t.Cleanup(func() {
		for _, n := range c {
			_ = n.Shutdown().Error()
			n.Transport.Close()
		}
	})
	if err := c[0].BootstrapCluster(members).Error(); err != nil {
		t.Fatal(err)
	}
	c.Elect(t, 0)
	c.Settle(t)
	return c
}

// NewConfig returns the Raft configuration of the node "n<i>".
func NewConfig(i int) raft.Config {
	c := *raft.DefaultConfig()
	c.LocalID = raft.ServerID(fmt.Sprintf("n%d", i))
	c.Logger = hraft.NewLogger(slog.New(slog.DiscardHandler))
	c.HeartbeatTimeout, c.ElectionTimeout, c.LeaderLeaseTimeout = time.Minute, time.Minute, time.Minute
	c.CommitTimeout = 5 * time.Millisecond
	c.SnapshotThreshold = 1 << 40 // take snapshots only on request
	return c
}

// ShortenTimeouts is for tests in which nodes must notice by themselves that
// another one is gone. Such tests must run in a synctest bubble, because on the
// real clock any stall deposes the leader.
func (n *Node) ShortenTimeouts() {
	n.Config.HeartbeatTimeout, n.Config.ElectionTimeout = 300*time.Millisecond, 300*time.Millisecond
	n.Config.LeaderLeaseTimeout = 200 * time.Millisecond
}

// ResetTransport gives the node a new transport without connections, as a restart does.
func (n *Node) ResetTransport() {
	address, in := raft.NewInmemTransportWithTimeout(raft.ServerAddress(n.Config.LocalID), 3*time.Second)
	n.Address, n.Transport = address, &Transport{InmemTransport: in, held: map[raft.ServerID]chan struct{}{}}
}

// Start starts Raft on the node's stores and transport.
func (n *Node) Start(t testing.TB) {
	t.Helper()
	r, err := raft.NewRaft(&n.Config, n.FSM, n.Logs, n.Stable, n.Snapshots, n.Transport)
	if err != nil {
		t.Fatal(err)
	}
	n.Raft = r
}

// Connect connects node i to all other nodes, in both directions.
func (c Cluster) Connect(i int) {
	for j, other := range c {
		if i != j {
			c[i].Transport.Connect(other.Address, other.Transport.InmemTransport)
			other.Transport.Connect(c[i].Address, c[i].Transport.InmemTransport)
		}
	}
}

// Cut disconnects node i from all other nodes, in both directions.
func (c Cluster) Cut(i int) {
	for j, other := range c {
		if i != j {
			c[i].Transport.Disconnect(other.Address)
			other.Transport.Disconnect(c[i].Address)
		}
	}
}

// StartElection makes the node with the given transport start an election now.
func StartElection(t testing.TB, node *raft.InmemTransport) {
	t.Helper()
	_, from := raft.NewInmemTransportWithTimeout("", time.Minute)
	from.Connect(node.LocalAddr(), node)
	req := &raft.TimeoutNowRequest{RPCHeader: raft.RPCHeader{ProtocolVersion: 3}}
	if err := from.TimeoutNow("", node.LocalAddr(), req, &raft.TimeoutNowResponse{}); err != nil {
		t.Fatal(err)
	}
}

// Elect makes node i the leader now. It must have all entries that were committed.
func (c Cluster) Elect(t testing.TB, i int) {
	t.Helper()
	StartElection(t, c[i].Transport.InmemTransport)
	PollUntil(t, "the node leads", func() bool { return c[i].State() == raft.Leader })
	if err := c[i].Barrier(0).Error(); err != nil {
		t.Fatal(err)
	}
}

// Settle waits until all nodes have all entries, so that any of them can be
// elected.
func (c Cluster) Settle(t testing.TB) {
	t.Helper()
	PollUntil(t, "all nodes have all entries", func() bool {
		for _, n := range c {
			if n.LastIndex() != c[0].LastIndex() {
				return false
			}
		}
		return true
	})
}

// Leader waits for a leader among the nodes that are not in except.
func (c Cluster) Leader(t testing.TB, except ...int) int {
	t.Helper()
	found := -1
	PollUntil(t, "a leader", func() bool {
		for i, n := range c {
			if !slices.Contains(except, i) && n.State() == raft.Leader {
				found = i
				return true
			}
		}
		return false
	})
	return found
}

// Apply has node i propose n commands and waits for them.
func (c Cluster) Apply(t testing.TB, i, n int, name string) {
	t.Helper()
	for k := range n {
		if err := c[i].Apply(fmt.Append(nil, name, k), 0).Error(); err != nil {
			t.Fatalf("apply %s%d: %v", name, k, err)
		}
	}
}
