package stream

import (
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/internal/testing/catest"
	"github.com/tkcoord/tkcoord/transport/internal/rafttest"
	"github.com/tkcoord/tkcoord/transport/store"
)

// An addressBook is a raft.ServerAddressProvider.
type addressBook struct {
	mu   sync.Mutex
	book map[raft.ServerID]raft.ServerAddress
}

func (b *addressBook) ServerAddr(id raft.ServerID) (raft.ServerAddress, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if a, ok := b.book[id]; ok {
		return a, nil
	}
	return "", errors.New("unknown")
}

func (b *addressBook) set(id raft.ServerID, a raft.ServerAddress) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.book[id] = a
}

// newTestTransport is the transport of node id, and its log.
func newTestTransport(t testing.TB, id raft.ServerID, files pki.Files, book raft.ServerAddressProvider) (*Transport, *rafttest.LogBuffer) {
	t.Helper()
	log := &rafttest.LogBuffer{}
	layer, err := NewLayer(testStreamConfig(t, id, files, log))
	if err != nil {
		t.Fatal(err)
	}
	tr := NewTransport(layer, book, slog.New(slog.NewTextHandler(log, nil)))
	t.Cleanup(func() { tr.Close() })
	return tr, log
}

// newNetCluster starts three nodes that talk over mutually authenticated TLS, at
// addresses that raft's configuration does not know. Node 0 leads.
func newNetCluster(t testing.TB, setup func(i int, n *rafttest.Node)) (c rafttest.Cluster, transports []*Transport) {
	t.Helper()
	dir := t.TempDir()
	book := &addressBook{book: map[raft.ServerID]raft.ServerAddress{}}
	var members raft.Configuration
	for i := range 3 {
		n := rafttest.NewNode(i)
		if setup != nil {
			setup(i, n)
		}
		id := n.Config.LocalID
		tr, _ := newTestTransport(t, id, catest.Node(t, dir, string(id)), book)
		book.set(id, tr.LocalAddr())
		nobody := raft.ServerAddress(fmt.Sprintf("192.0.2.%d:7701", i))
		members.Servers = append(members.Servers, raft.Server{ID: id, Address: nobody})
		r, err := raft.NewRaft(&n.Config, n.FSM, n.Logs, n.Stable, n.Snapshots, tr)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { r.Shutdown().Error() })
		tr.Attach(r)
		n.Raft = r
		c, transports = append(c, n), append(transports, tr)
	}
	if err := c[0].BootstrapCluster(members).Error(); err != nil {
		t.Fatal(err)
	}
	electOver(t, c, transports, 0)
	return c, transports
}

// electOver makes node i the leader now.
func electOver(t testing.TB, c rafttest.Cluster, transports []*Transport, i int) {
	t.Helper()
	from, id := transports[(i+1)%3], c[i].Config.LocalID
	req := &raft.TimeoutNowRequest{RPCHeader: raft.RPCHeader{ProtocolVersion: 3}}
	if err := from.TimeoutNow(id, "", req, &raft.TimeoutNowResponse{}); err != nil {
		t.Fatal(err)
	}
	rafttest.PollUntil(t, "the node leads", func() bool { return c[i].State() == raft.Leader })
}

// Three nodes form a cluster, commit, lose all their connections, replace their
// leader, and leave nothing behind.
func TestRaftTransportCluster(t *testing.T) {
	c, transports := newNetCluster(t, nil)
	c.Apply(t, 0, 20, "a")
	for _, tr := range transports {
		tr.stream.SetClusterID("7f") // closes what was opened without one
		tr.CloseStreams()
	}
	c.Apply(t, 0, 20, "b")
	c.Settle(t)
	const next = 2
	electOver(t, c, transports, next)
	c.Apply(t, next, 20, "c")
	for _, n := range c {
		n.FSM.ExpectContents(t, c[next].FSM.Applied.Load(), c[next].FSM.Contents())
	}
	if n := len(c[next].FSM.Contents()); n != 60 {
		t.Errorf("%d commands were applied, want 60", n)
	}
	for i, n := range c {
		if a, id := n.LeaderWithID(); i != next && a != transports[next].LocalAddr() {
			t.Errorf("node %d resolves %s to %q, want %q", i, id, a, transports[next].LocalAddr())
		}
	}
}

// The transport talks only to the intended server, whichever server is at the address.
func TestRaftTransportWrongServer(t *testing.T) {
	dir := t.TempDir()
	book := &addressBook{book: map[raft.ServerID]raft.ServerAddress{}}
	n1, _ := newTestTransport(t, "n1", catest.Node(t, dir, "n1"), book)
	n3, n3log := newTestTransport(t, "n3", catest.Node(t, dir, "n3"), nil)
	book.set("n2", n3.LocalAddr()) // out of date
	var resp raft.RequestVoteResponse
	req := &raft.RequestVoteRequest{RPCHeader: raft.RPCHeader{ProtocolVersion: 3}}
	if err := n1.RequestVote("n2", "192.0.2.1:7701", req, &resp); err == nil || !strings.Contains(err.Error(), "n3.test.tkcoord") {
		t.Errorf("RequestVote = %v, want the certificate of n3 to be refused", err)
	}
	rafttest.PollUntil(t, "n3 logs it", func() bool { return strings.Contains(n3log.String(), "cause=rejected_by_peer") })

	n2, _ := newTestTransport(t, "n2", catest.Node(t, dir, "n2"), nil)
	book.set("n2", n2.LocalAddr())
	go func() {
		rpc := <-n2.Consumer()
		rpc.Respond(&raft.RequestVoteResponse{Granted: true}, nil)
	}()
	if err := n1.RequestVote("n2", "192.0.2.1:7701", req, &resp); err != nil || !resp.Granted {
		t.Errorf("RequestVote at the right address = %v, granted %v", err, resp.Granted)
	}
}

// With pipelining, a follower that refuses an entry once gets nothing any more
// (hashicorp/raft#612).
func TestRaftTransportDoesNotPipeline(t *testing.T) {
	tr, _ := newTestTransport(t, "n1", pki.Files{}, nil)
	if _, err := tr.AppendEntriesPipeline("n2", tr.LocalAddr()); err != raft.ErrPipelineReplicationNotSupported {
		t.Errorf("AppendEntriesPipeline = %v, want raft.ErrPipelineReplicationNotSupported", err)
	}
}

// A BoundaryEntry has no content. If a compaction happens while the leader reads entries for a
// follower, sending that placeholder would replace a command with an empty entry.
func TestRaftTransportWithholdsBoundaryEntry(t *testing.T) {
	n1, _ := newTestTransport(t, "n1", pki.Files{}, nil)
	n2, _ := newTestTransport(t, "n2", pki.Files{}, nil)
	go func() {
		for {
			select {
			case rpc := <-n2.Consumer():
				rpc.Respond(&raft.AppendEntriesResponse{Term: 3, Success: true}, nil)
			case <-t.Context().Done():
				return
			}
		}
	}()
	round := n1.Begin()
	send := func(types ...raft.LogType) error {
		req := &raft.AppendEntriesRequest{RPCHeader: raft.RPCHeader{ProtocolVersion: 3}, Term: 3}
		for i, kind := range types {
			req.Entries = append(req.Entries, &raft.Log{Index: uint64(i + 1), Type: kind})
		}
		return n1.AppendEntries("n2", n2.LocalAddr(), req, &raft.AppendEntriesResponse{})
	}
	if err := send(raft.LogCommand, store.BoundaryEntry, raft.LogCommand); err != errBoundaryEntry || n1.Acknowledged("n2", 3, round) {
		t.Errorf("AppendEntries with the stand-in = %v, want errStandIn and no acknowledgement", err)
	}
	if err := send(raft.LogCommand, raft.LogNoop); err != nil || !n1.Acknowledged("n2", 3, round) {
		t.Errorf("AppendEntries = %v, want it sent and acknowledged", err)
	}
}

// A Raft follower adopts the leader's commit index up to the end of its own log, which may be
// beyond the point up to which the two logs match.
func TestRaftTransportTrimsCommitIndex(t *testing.T) {
	for _, tt := range []struct {
		name                  string
		prev, entries, commit uint64
		want                  uint64
	}{
		{"heartbeat", 0, 0, 0, 0},
		{"first entries", 0, 3, 20, 3},
		{"a part", 5, 3, 20, 8},
		{"all", 5, 15, 20, 20},
		{"more than was committed", 5, 15, 12, 12},
		{"no entries", 7, 0, 20, 7},
	} {
		req := &raft.AppendEntriesRequest{PrevLogEntry: tt.prev, LeaderCommitIndex: tt.commit}
		for range tt.entries {
			req.Entries = append(req.Entries, &raft.Log{})
		}
		trim(req)
		if req.LeaderCommitIndex != tt.want || uint64(len(req.Entries)) != tt.entries {
			t.Errorf("%s: commit index %d with %d entries, want %d with %d",
				tt.name, req.LeaderCommitIndex, len(req.Entries), tt.want, tt.entries)
		}
	}
}

// A follower that was unreachable while large entries were written receives them all, in requests
// that are small enough to store in time.
func TestRaftTransportTrimsRequests(t *testing.T) {
	one := &raft.AppendEntriesRequest{Entries: []*raft.Log{{Data: make([]byte, 2*maxAppendBytes)}, {}}}
	trim(one)
	if len(one.Entries) != 1 {
		t.Errorf("%d entries left, want the first one, however large", len(one.Entries))
	}

	var largest atomic.Int64
	unblock := make(chan struct{})
	c, _ := newNetCluster(t, func(i int, n *rafttest.Node) {
		if i == 2 {
			n.Logs = blockedLog{n.Logs, unblock, &largest}
		}
	})
	data := make([]byte, maxAppendBytes/16)
	for range 40 {
		if err := c[0].Apply(data, 0).Error(); err != nil {
			t.Fatal(err)
		}
	}
	close(unblock)
	rafttest.PollUntil(t, "the follower has everything", func() bool { return len(c[2].FSM.Contents()) == 40 })
	if n := largest.Load(); n > maxAppendBytes {
		t.Errorf("%d bytes were to be stored at once, want at most %d", n, maxAppendBytes)
	} else if n < maxAppendBytes/2 {
		t.Errorf("at most %d bytes were stored at once: the test shows nothing", n)
	}
}

// A blockedLog accepts no entries until back is closed, and records the size of its largest write.
type blockedLog struct {
	raft.LogStore
	back    chan struct{} // closed to unblock writes
	largest *atomic.Int64
}

func (l blockedLog) StoreLogs(logs []*raft.Log) error {
	<-l.back
	var n int64
	for _, e := range logs {
		n += int64(len(e.Data))
	}
	l.largest.Store(max(l.largest.Load(), n))
	return l.LogStore.StoreLogs(logs)
}
