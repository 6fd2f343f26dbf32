package hraft

import (
	"sync"
	"sync/atomic"

	"github.com/hashicorp/raft"
)

// Acks remember which peers have acknowledged this node as the leader of a
// term, and when.
//
// Raft's VerifyLeader asks the same, but takes the first answer that arrives
// from each peer, to whatever request, even one that was sent before
// VerifyLeader was called. If the leader was paused, or the network was slow,
// such an answer was given before another leader was elected, and proves
// nothing about now. (etcd had the same flaw, etcd-io/etcd#20418.) So each
// request to append is marked here, before it is sent, with the number of the
// newest round.
//
// The zero value has heard of nobody. Safe for concurrent use.
type Acks struct {
	round atomic.Uint64 // newest that was begun

	mu    sync.Mutex // guards the rest
	term  uint64
	acked map[raft.ServerID]uint64 // in term, the newest round in which a request was sent that was acknowledged
}

// Begin starts a round: a request that is sent from now on belongs to it, or to
// a later one.
func (a *Acks) Begin() uint64 { return a.round.Add(1) }

// Track runs send, which sends one request to append to a peer, and takes note
// of the answer. A peer that answers in the request's term has not voted in a
// later one. It does not matter whether it could append.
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

// Acknowledged reports whether peer acknowledged a request of round or later in
// term.
func (a *Acks) Acknowledged(peer raft.ServerID, term, round uint64) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.term == term && a.acked[peer] >= round
}
