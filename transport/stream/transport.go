package stream

import (
	"errors"
	"io"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/internal/hraft"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
	"github.com/tkcoord/tkcoord/transport/store"
)

// A Transport is Raft's network transport with pipelining disabled, and with these additions:
//
//   - It dials a server id together with an address, so that the Layer can verify which server
//     accepts the connection.
//   - It records which peers acknowledge this leader, for linearizable reads.
//   - It never sends the placeholder for a snapshot's last entry; see store.BoundaryEntry.
//   - It bounds the size and the commit index of an AppendEntries request; see trim.
//   - It tells followers promptly when their entries are committed; see commitAnnouncer.
//   - It delivers a TimeoutNow request for this node itself in memory, so that the node can start
//     its own election.
//   - It keeps heartbeats that depose a leader from racing with that leader; see
//     [Transport.SetHeartbeatHandler].
//   - It passes AppendEntries requests through a filter; see [AppendFilter].
//   - It keeps Raft from installing a snapshot whose entries this node has already applied; see
//     screenSnapshot.
//   - It records which followers are catching up from a snapshot; see [Transport.CatchingUp].
type Transport struct {
	*raft.NetworkTransport
	hraft.Acks

	commits   commitAnnouncer
	stream    *Layer
	addresses raft.ServerAddressProvider // if nil, the addresses in Raft's configuration are used
	catchUps  catchUps

	inbound   chan raft.RPC // the requests that have passed the filter
	filter    atomic.Pointer[AppendFilter]
	closed    chan struct{}
	closeOnce sync.Once

	heartbeats sync.RWMutex // held for reading while a heartbeat bypasses Raft's main loop
}

// RPCTimeout bounds one request and its response, including the time that the peer takes to write
// the entries. For a snapshot, it applies to each 256 KiB.
const RPCTimeout = 10 * time.Second

// maxAppendBytes is the approximate maximum size of an AppendEntries request. A request that is too
// large to be sent and stored within RPCTimeout and the peer's write deadline would be retried
// forever.
const maxAppendBytes = 8 << 20

// entryOverhead is the approximate size of an entry on the wire, not counting its data.
const entryOverhead = 64

// MaxIdleConns is how many idle connections are kept for each peer.
const MaxIdleConns = 3

// NewTransport returns the transport for raft.NewRaft, which starts accepting connections
// immediately. If addresses is not nil, it supplies the address of each server, and the address in
// Raft's configuration is used only if addresses returns an error. Closing the Transport also
// closes s.
func NewTransport(s *Layer, addresses raft.ServerAddressProvider, log *slog.Logger) *Transport {
	t := &Transport{
		inbound:   make(chan raft.RPC),
		closed:    make(chan struct{}),
		stream:    s,
		addresses: addresses,
		NetworkTransport: raft.NewNetworkTransportWithConfig(&raft.NetworkTransportConfig{
			Logger:  hraft.NewLogger(log),
			Stream:  s,
			MaxPool: MaxIdleConns,
			// This disables pipelining. Raft's pipeline deadlocks when a follower rejects an entry
			// while heartbeats continue, and the follower then receives nothing until the leader
			// restarts (hashicorp/raft#612). Pipelining is not faster here anyway.
			MaxRPCsInFlight:         1,
			Timeout:                 RPCTimeout,
			MsgpackUseNewTimeFormat: true,
		}),
	}
	t.commits.pending = make(map[raft.ServerID]*announcement)
	t.commits.send = func(id raft.ServerID, address raft.ServerAddress, req *raft.AppendEntriesRequest) {
		_ = t.AppendEntries(id, address, req, &raft.AppendEntriesResponse{}) // Raft's own requests detect failures.
	}
	go t.passInbound()
	return t
}

// Attach gives t the state of r, the Raft that uses t. Until then, followers learn the commit index
// only with the next entry or after raft.Config.CommitTimeout, all heartbeats wait for Raft's main
// loop, and snapshots are refused.
func (t *Transport) Attach(r RaftState) { t.commits.setRaft(r) }

// Detach undoes Attach, and waits for the heartbeats that bypass Raft's main loop. Call it before Raft's Shutdown, which does
// not wait for them. Such a heartbeat would make Raft a follower again, and panic when it saves the term to the closed store.
func (t *Transport) Detach() {
	t.heartbeats.Lock()
	defer t.heartbeats.Unlock()
	t.commits.setRaft(nil)
}

// ExpediteCommit tells the followers that the entry with the given index is committed, as soon as they have
// that entry. It does not block, and has no effect unless this node is the leader.
func (t *Transport) ExpediteCommit(index uint64) { t.commits.expedite(index) }

// Close implements raft.WithClose.
func (t *Transport) Close() error {
	t.Detach()
	t.closeOnce.Do(func() { close(t.closed) })
	return t.NetworkTransport.Close()
}

// dialAddress returns the address of a server for the NetworkTransport, which also uses it as the
// key of its connection pool.
func (t *Transport) dialAddress(id raft.ServerID, configured raft.ServerAddress) raft.ServerAddress {
	if _, replaced := ident.Replacement(raft.Server{Address: configured}); t.addresses != nil && !replaced {
		if a, err := t.addresses.ServerAddr(id); err == nil {
			configured = a
		}
	}
	return target(id, configured)
}

// errBoundaryEntry means that the log was compacted while the leader was reading entries to send.
// Raft retries, finds that the previous entry is missing too, and sends the snapshot.
var errBoundaryEntry = errors.New("entry is in the snapshot only")

// AppendEntries implements raft.Transport, as do the methods below.
func (t *Transport) AppendEntries(
	id raft.ServerID, address raft.ServerAddress, args *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse,
) error {
	for _, e := range args.Entries {
		if e.Type == store.BoundaryEntry {
			return errBoundaryEntry
		}
	}
	committed := args.LeaderCommitIndex
	trim(args)
	err := t.Track(id, args, resp, func() error {
		return t.NetworkTransport.AppendEntries(id, t.dialAddress(id, address), args, resp)
	})
	if err == nil && resp.Success {
		t.commits.recordAppended(id, address, args)
		t.catchUps.recordAppended(id, args, committed)
	}
	return err
}

// trim removes entries from the end of a request that is too large, and lowers the request's commit
// index. Raft then continues after the last remaining entry.
//
// The entries are trimmed because Raft bounds their number but not their size.
//
// The commit index is lowered because a follower adopts it up to the end of its own log (see
// appendEntries in raft.go). According to figure 2 of the Raft paper, a follower may adopt it only
// as far as the request proves that its log matches the leader's. Entries beyond that point may
// never have been committed, and the follower would apply them. So this leader never sends a commit
// index beyond the last entry of the request.
func trim(args *raft.AppendEntriesRequest) {
	size := 0
	for i, e := range args.Entries {
		size += len(e.Data) + len(e.Extensions) + entryOverhead
		if size > maxAppendBytes && i > 0 {
			args.Entries = args.Entries[:i]
			break
		}
	}
	args.LeaderCommitIndex = min(args.LeaderCommitIndex, args.PrevLogEntry+uint64(len(args.Entries)))
}

func (t *Transport) RequestVote(
	id raft.ServerID, address raft.ServerAddress, args *raft.RequestVoteRequest, resp *raft.RequestVoteResponse,
) error {
	return t.NetworkTransport.RequestVote(id, t.dialAddress(id, address), args, resp)
}

// RequestPreVote implements raft.WithPreVote.
func (t *Transport) RequestPreVote(
	id raft.ServerID, address raft.ServerAddress, args *raft.RequestPreVoteRequest, resp *raft.RequestPreVoteResponse,
) error {
	return t.NetworkTransport.RequestPreVote(id, t.dialAddress(id, address), args, resp)
}

func (t *Transport) InstallSnapshot(
	id raft.ServerID, address raft.ServerAddress, args *raft.InstallSnapshotRequest, resp *raft.InstallSnapshotResponse, data io.Reader,
) (err error) {
	t.catchUps.trackSnapshot(id, args.LastLogIndex, func() bool {
		err = t.NetworkTransport.InstallSnapshot(id, t.dialAddress(id, address), args, resp, data)
		return err == nil && resp.Success
	})
	return err
}

func (t *Transport) TimeoutNow(
	id raft.ServerID, address raft.ServerAddress, args *raft.TimeoutNowRequest, resp *raft.TimeoutNowResponse,
) error {
	at := t.dialAddress(id, address)
	if id == t.stream.cfg.ID {
		at = target(id, selfAddress)
	}
	return t.NetworkTransport.TimeoutNow(id, at, args, resp)
}

// CloseStreams closes all connections, including those in use.
func (t *Transport) CloseStreams() {
	t.stream.CloseStreams()
	t.NetworkTransport.CloseStreams()
}
