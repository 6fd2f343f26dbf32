package transport

import (
	"slices"
	"time"
)

// A commandQueue holds the calls that wait for a log entry. Calls of high priority overtake the
// others. Calls of the same priority stay in order, except that single calls overtake those that an entry has no room
// for. The Proposer's mutex guards it.
type commandQueue struct {
	high, normal callList
	// normalSkipped is true if the last batch had no room for any of the waiting normal calls.
	normalSkipped bool
}

// A callList is the queue of one priority. It may contain abandoned calls.
type callList struct {
	calls []*call
	// overflowed is true if the last batch left calls behind.
	overflowed bool
}

func (q *commandQueue) list(highPriority bool) *callList {
	if highPriority {
		return &q.high
	}
	return &q.normal
}

func (q *commandQueue) isEmpty() bool { return len(q.high.calls)+len(q.normal.calls) == 0 }

func (q *commandQueue) push(c *call) {
	l := q.list(c.highPriority)
	if len(l.calls) == cap(l.calls) {
		// Without this, abandoned calls would pile up while the log stalls.
		l.calls = slices.DeleteFunc(l.calls, func(c *call) bool { return c.state.Load() == callAbandoned })
		l.calls = slices.Grow(l.calls, len(l.calls))
	}
	l.calls = append(l.calls, c)
}

// takeAll empties the queue and returns its calls.
func (q *commandQueue) takeAll() []*call {
	all := append(q.high.calls, q.normal.calls...)
	*q = commandQueue{}
	return all
}

// takeBatch removes the calls of the next entry. Calls of high priority go first, but cannot starve
// the others: they leave up to half of the entry's commands to them, and a normal call that did not
// fit into one entry starts the next.
func (q *commandQueue) takeBatch(cfg *ProposerConfig) []*call {
	b := batchBuilder{cfg: cfg}
	if q.normalSkipped {
		b.takeFrom(&q.normal, 1)
	}
	b.takeFrom(&q.high, cfg.MaxCommands-min(len(q.normal.calls), cfg.MaxCommands/2))
	b.takeFrom(&q.normal, cfg.MaxCommands)
	isSkipped := b.keys[0] == 0
	b.takeSingles(&q.normal)
	q.normal.overflowed = len(q.normal.calls) > 0
	q.normalSkipped = isSkipped && q.normal.overflowed
	return b.calls
}

// A batchBuilder collects the calls of one entry.
type batchBuilder struct {
	cfg   *ProposerConfig
	calls []*call
	bytes int
	// keys counts the keys of the normal calls, and those of the calls of high priority.
	keys [2]int
}

// takeFrom moves calls from the front of l into the batch, until the next call does not fit or the
// batch has maxCommands calls. It drops the abandoned calls that it passes.
func (b *batchBuilder) takeFrom(l *callList, maxCommands int) {
	for len(l.calls) > 0 && len(b.calls) < maxCommands && b.fits(l.calls[0]) {
		c := l.calls[0]
		l.calls[0], l.calls = nil, l.calls[1:]
		b.take(c)
	}
	l.overflowed = len(l.calls) > 0
}

// extraKeysDivisor is the ratio of ProposerConfig.MaxKeys to the further keys that a full batch takes from single calls.
const extraKeysDivisor = 16

// takeSingles moves a few single calls from l into the batch, although it has no room for the calls ahead of them. They would
// otherwise wait for one entry for each large call in the queue.
func (b *batchBuilder) takeSingles(l *callList) {
	room := b.cfg.MaxKeys / extraKeysDivisor
	l.calls = slices.DeleteFunc(l.calls, func(c *call) bool {
		keys := max(1, c.keys)
		if !c.isSingle || keys > room || len(b.calls) >= b.cfg.MaxCommands || !b.canHold(c) {
			return false
		}
		room -= keys
		b.take(c)
		return true
	})
}

// take adds a call to the batch, unless it has been abandoned.
func (b *batchBuilder) take(c *call) {
	if !c.state.CompareAndSwap(callQueued, callTaken) {
		return
	}
	b.calls, b.bytes = append(b.calls, c), b.bytes+len(c.encoded)
	*b.keysLike(c) += max(1, c.keys)
	if !c.lingerSince.IsZero() {
		c.waited = time.Since(c.lingerSince)
	}
}

// keysLike returns the counter for the keys of the calls with the priority of c.
func (b *batchBuilder) keysLike(c *call) *int {
	if c.highPriority {
		return &b.keys[1]
	}
	return &b.keys[0]
}

// fits reports whether c may be the next call of the batch.
func (b *batchBuilder) fits(c *call) bool { return b.canHold(c) && *b.keysLike(c) < b.cfg.MaxKeys }

// canHold is like fits, but ignores the bound on keys. All commands of a batch have the same log format, because an entry
// has only one.
func (b *batchBuilder) canHold(c *call) bool {
	return len(b.calls) == 0 || !c.first && c.format == b.calls[0].format && b.bytes+len(c.encoded) <= b.cfg.MaxBytes
}

// Backlogged reports whether the last log entry had no room for all waiting commands of a priority.
// It is false on a follower.
func (n *Node) Backlogged(highPriority bool) bool {
	if !n.leading.Load() {
		return false
	}
	n.proposer.mu.Lock()
	defer n.proposer.mu.Unlock()
	return n.proposer.queue.list(highPriority).overflowed
}

// CommitDelay returns for how long the oldest entry that this node has proposed has been waiting to be committed and
// applied. It is 0 if there is no such entry, as on a follower.
func (n *Node) CommitDelay() time.Duration { return n.proposer.commitDelay() }

// MaxGather returns ProposerConfig.MaxGather.
func (n *Node) MaxGather() time.Duration { return n.proposer.cfg.MaxGather }

// AppliedIndex returns the index of the last entry that Raft has handed to the replica. It does not block.
func (n *Node) AppliedIndex() uint64 { return n.raft.AppliedIndex() }
