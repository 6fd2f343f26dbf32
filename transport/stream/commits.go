package stream

import (
	"sync"
	"time"

	"github.com/hashicorp/raft"
)

// announceDelay is how long a follower's commit index may lag before it is sent a request of its own.
// Under load, the next entry carries the commit index sooner.
const announceDelay = 25 * time.Millisecond

// A RaftState is the part of *raft.Raft that a Transport reads.
type RaftState interface {
	AppliedIndex() uint64
	CommitIndex() uint64
	CurrentTerm() uint64
	State() raft.RaftState
}

// A commitAnnouncer tells followers that their last entries are committed, when no further entry
// follows.
//
// Raft's heartbeats carry no commit index. Raft instead sends every follower an empty AppendEntries
// request after each raft.Config.CommitTimeout, whether or not anything has changed. With a timeout
// that is short enough for the waiters at followers, those requests were most of an idle cluster's
// work. A commitAnnouncer sends the same request, but only once after the commit index has moved.
//
// A commitAnnouncer is safe for concurrent use.
type commitAnnouncer struct {
	send func(raft.ServerID, raft.ServerAddress, *raft.AppendEntriesRequest)

	mu      sync.Mutex // guards the fields below
	raft    RaftState  // nil until announcements are enabled, and after the transport was closed
	pending map[raft.ServerID]*announcement
	// urgent is the index of the latest committed entry whose announcement is not delayed.
	urgent uint64
}

// An announcement is an empty AppendEntries request that waits to be sent to one follower. Its
// previous entry is the last one that the follower has acknowledged, and its commit index is the one
// that the follower knows.
type announcement struct {
	address raft.ServerAddress
	request raft.AppendEntriesRequest
	timer   *time.Timer
}

// setRaft enables announcements, or disables them if r is nil.
func (c *commitAnnouncer) setRaft(r RaftState) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.raft = r
}

// attachedRaft returns the argument of the latest call of setRaft.
func (c *commitAnnouncer) attachedRaft() RaftState {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.raft
}

// recordAppended records that a follower has accepted req. If req has entries that the follower does
// not know to be committed, it schedules an announcement in place of any earlier one.
func (c *commitAnnouncer) recordAppended(id raft.ServerID, address raft.ServerAddress, req *raft.AppendEntriesRequest) {
	if len(req.Entries) == 0 {
		return
	}
	last := req.Entries[len(req.Entries)-1]
	c.mu.Lock()
	defer c.mu.Unlock()
	a := c.pending[id]
	if a == nil {
		a = &announcement{timer: time.AfterFunc(announceDelay, func() { c.announce(id) })}
		c.pending[id] = a
	}
	a.address, a.request = address, *req
	a.request.PrevLogEntry, a.request.PrevLogTerm, a.request.Entries = last.Index, last.Term, nil
	a.timer.Reset(c.delayOf(a))
}

// expedite sends the announcements of the committed entry with the given index without a delay.
func (c *commitAnnouncer) expedite(index uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.urgent = index
	for _, a := range c.pending {
		if c.delayOf(a) == 0 {
			a.timer.Reset(0)
		}
	}
}

// delayOf returns how long a may wait. c.mu must be held.
func (c *commitAnnouncer) delayOf(a *announcement) time.Duration {
	if a.request.LeaderCommitIndex < c.urgent && c.urgent <= a.request.PrevLogEntry {
		return 0
	}
	return announceDelay
}

// announce sends a follower its announcement if the commit index has moved. If the request fails,
// the follower learns the commit index after raft.Config.CommitTimeout.
func (c *commitAnnouncer) announce(id raft.ServerID) {
	if a, due := c.takeDue(id); due {
		c.send(id, a.address, &a.request)
	}
}

// takeDue returns a follower's announcement with the current commit index, and reports whether that
// is news to the follower. The announcement stays pending until all of the follower's entries are
// committed, or this node's leadership ends.
func (c *commitAnnouncer) takeDue(id raft.ServerID) (_ announcement, due bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	a := c.pending[id]
	if a == nil || c.raft == nil {
		delete(c.pending, id)
		return announcement{}, false
	}
	// NB: the commit index is read before the term. An index that this node learned from a later
	// leader may cover entries that replaced those of the follower.
	commit := min(c.raft.CommitIndex(), a.request.PrevLogEntry)
	if c.raft.CurrentTerm() != a.request.Term || c.raft.State() != raft.Leader {
		delete(c.pending, id)
		return announcement{}, false
	}
	due = commit > a.request.LeaderCommitIndex
	a.request.LeaderCommitIndex = commit
	if commit < a.request.PrevLogEntry {
		a.timer.Reset(announceDelay)
	} else {
		delete(c.pending, id)
	}
	return *a, due
}
