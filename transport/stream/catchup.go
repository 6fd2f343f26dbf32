package stream

import (
	"maps"
	"sync"
	"time"

	"github.com/hashicorp/raft"
)

// catchUps records which entries the followers need that were sent a snapshot and have not caught
// up since. If the leader deleted those entries, it would have to send another snapshot, and under
// a steady load the follower might never catch up.
//
// The zero value is ready to use. catchUps is safe for concurrent use.
type catchUps struct {
	mu    sync.Mutex // guards peers
	peers map[raft.ServerID]catchUp
}

// A catchUp is the progress of one follower.
type catchUp struct {
	index uint64    // the follower needs the entries after this one
	at    time.Time // when the follower last made progress; zero while it receives the snapshot
}

// catchUpTimeout is how long the log is kept for a follower that makes no progress.
const catchUpTimeout = RPCTimeout

// trackSnapshot calls send, which must send a snapshot that ends at index to peer, and report
// whether the peer installed it.
func (c *catchUps) trackSnapshot(peer raft.ServerID, index uint64, send func() bool) {
	c.mu.Lock()
	if c.peers == nil {
		c.peers = map[raft.ServerID]catchUp{}
	}
	c.peers[peer] = catchUp{index: index}
	c.mu.Unlock()
	installed := send()
	c.mu.Lock()
	defer c.mu.Unlock()
	c.peers[peer] = catchUp{index, time.Now()}
	if !installed {
		delete(c.peers, peer)
	}
}

// recordAppended records that peer has accepted req. committed is the leader's commit index at the
// time when it sent req.
func (c *catchUps) recordAppended(peer raft.ServerID, req *raft.AppendEntriesRequest, committed uint64) {
	if len(req.Entries) == 0 {
		return
	}
	index := req.PrevLogEntry + uint64(len(req.Entries))
	c.mu.Lock()
	defer c.mu.Unlock()
	if _, ok := c.peers[peer]; ok && index < committed {
		c.peers[peer] = catchUp{index, time.Now()}
	} else {
		delete(c.peers, peer)
	}
}

// CatchingUp returns the index after which the entries of the log are needed by a follower that is
// catching up from a snapshot. It returns false if no follower is.
func (t *Transport) CatchingUp() (index uint64, ok bool) {
	c := &t.catchUps
	c.mu.Lock()
	defer c.mu.Unlock()
	maps.DeleteFunc(c.peers, func(_ raft.ServerID, p catchUp) bool { return !p.at.IsZero() && time.Since(p.at) > catchUpTimeout })
	for _, p := range c.peers {
		if !ok || p.index < index {
			index, ok = p.index, true
		}
	}
	return index, ok
}
