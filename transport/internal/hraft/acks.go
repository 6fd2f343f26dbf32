package hraft

import (
	"sync"
	"sync/atomic"

	"github.com/hashicorp/raft"
)

// Acks records which peers have acknowledged this node as the leader of a term, and in which round.
//
// Raft's VerifyLeader serves the same purpose, but it accepts the first response from each peer to
// any request, even a request that was sent before VerifyLeader was called. If the leader was
// paused or the network was slow, such a response may predate the election of another leader, and
// proves nothing about the present. (etcd had the same flaw, etcd-io/etcd#20418.) So Acks tags each
// AppendEntries request, before it is sent, with the number of the newest round.
//
// The zero value is ready to use. Acks is safe for concurrent use.
type Acks struct {
	round atomic.Uint64 // the newest round that Begin has started

	mu    sync.Mutex // guards the fields below
	term  uint64
	acked map[raft.ServerID]uint64 // for each peer, the newest round with an acknowledged request in term
}

// Begin starts a new round and returns its number. Every request that is sent from now on belongs
// to that round or a later one.
func (a *Acks) Begin() uint64 { return a.round.Add(1) }

// Track calls send, which must send req to peer and fill in resp, and records the acknowledgement.
// A peer that responds with the request's term has not voted in a later term, whether or not it
// could append the entries.
func (a *Acks) Track(peer raft.ServerID, req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse, send func() error) error {
	round := a.round.Load() // NB: before sending
	if err := send(); err != nil {
		return err
	}
	if resp.Term != req.Term {
		return nil
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if req.Term > a.term {
		a.term, a.acked = req.Term, make(map[raft.ServerID]uint64)
	}
	if req.Term == a.term {
		a.acked[peer] = max(a.acked[peer], round)
	}
	return nil
}

// Acknowledged reports whether peer has acknowledged a request of term that was sent in round or
// later.
func (a *Acks) Acknowledged(peer raft.ServerID, term, round uint64) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.term == term && a.acked[peer] >= round
}
