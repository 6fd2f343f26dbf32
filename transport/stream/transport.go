package stream

import (
	"errors"
	"io"
	"log/slog"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/internal/hraft"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
	"github.com/tkcoord/tkcoord/transport/store"
)

// A Transport is raft's own network transport with four additions:
//
//   - it dials a server, not an address, so that Layer can check who
//     answers;
//   - it notes which peers acknowledge this leader, for linearizable reads;
//   - it does not send the entry that stands for a snapshot, see store.BoundaryEntry;
//   - it bounds the bytes and the commit index of a request, see trim.
type Transport struct {
	*raft.NetworkTransport
	hraft.Acks

	stream    *Layer
	addresses raft.ServerAddressProvider // nil: as configured
}

// RPCTimeout bounds one request and its answer, the time that the peer takes to
// write the entries included; for snapshots, each 256 KiB of them.
const RPCTimeout = 10 * time.Second

// maxAppendBytes is about how much one request to append holds. A request that
// cannot be sent and stored within RPCTimeout, and within the peer's deadline
// for a write, would be tried again for ever.
const maxAppendBytes = 8 << 20

// entryOverhead is what an entry takes on the wire besides its data.
const entryOverhead = 64

// MaxIdleConns is how many idle connections are kept for each peer.
const MaxIdleConns = 3

// NewTransport returns the transport for raft.NewRaft. It accepts
// connections at once. If addresses is not nil, it is asked first where a
// server is, and raft's configuration only if it returns an error. Close closes
// the stream layer as well.
func NewTransport(s *Layer, addresses raft.ServerAddressProvider, log *slog.Logger) *Transport {
	return &Transport{
		stream:    s,
		addresses: addresses,
		NetworkTransport: raft.NewNetworkTransportWithConfig(&raft.NetworkTransportConfig{
			Logger:  hraft.NewLogger(log),
			Stream:  s,
			MaxPool: MaxIdleConns,
			// Without pipelining. Raft's pipeline deadlocks when a follower refuses
			// an entry while heartbeats go on: the follower gets nothing until the
			// leader restarts (hashicorp/raft#612). It is no faster either.
			MaxRPCsInFlight:         1,
			Timeout:                 RPCTimeout,
			MsgpackUseNewTimeFormat: true,
		}),
	}
}

// dialAddress is the address under which the inner transport knows a server; its
// pool of connections is by these.
func (t *Transport) dialAddress(id raft.ServerID, configured raft.ServerAddress) raft.ServerAddress {
	if _, replaced := ident.Replacement(raft.Server{Address: configured}); t.addresses != nil && !replaced {
		if a, err := t.addresses.ServerAddr(id); err == nil {
			configured = a
		}
	}
	return target(id, configured)
}

// errBoundaryEntry: the log was compacted while the leader read entries to send. Raft
// tries again, finds the entry before gone as well, and sends the snapshot.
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
	trim(args)
	return t.Track(id, args, resp, func() error {
		return t.NetworkTransport.AppendEntries(id, t.dialAddress(id, address), args, resp)
	})
}

// trim removes entries from a request that is too large, and lowers its commit
// index. Raft then continues after the last entry that is left.
//
// The entries: raft bounds their number, not their bytes.
//
// The commit index: a follower takes it over as far as its own log reaches
// (appendEntries in raft.go). By figure 2 of the Raft paper it may do so only
// as far as the request shows that its log agrees with the leader's. Entries
// beyond that may never have been committed, and the follower would apply them.
// So a leader here names no commit index beyond the entries of the request.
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
) error {
	return t.NetworkTransport.InstallSnapshot(id, t.dialAddress(id, address), args, resp, data)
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

// CloseStreams closes all connections, those in use included.
func (t *Transport) CloseStreams() {
	t.stream.CloseStreams()
	t.NetworkTransport.CloseStreams()
}
