package transport

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
)

// Applied is the result of one command, with the index and the cluster clock of
// its log entry.
type Applied struct {
	fsm.Result
	Index  uint64
	Now    clock.Millis
	Waited time.Duration // time in the queue if the command could linger (see ProposeAll); otherwise 0
	Timing *Timing       // nil unless NodeConfig.Timed
}

// A Request is one command of ProposeAll.
type Request struct {
	Command fsm.Command
	// Keys estimates the work of applying the command, as a number of keys; see ProposerConfig.MaxKeys.
	Keys int
	// HighPriority lets the command overtake the commands that do not have it. All commands of
	// Propose have it.
	HighPriority bool
	// Single is true for a small command that a client has sent by itself, and not in a batch of its own. While many
	// such clients are active, the command may wait a few milliseconds for theirs; see package gather.
	Single bool
}

// A Reply is the result and the error of one command of ProposeAll, as Propose would return them.
type Reply struct {
	Applied Applied
	Err     error
}

// A proposal tracks the commands of one call of ProposeAll.
type proposal struct {
	calls   []call
	pending atomic.Int64  // number of calls that have no reply yet
	done    chan struct{} // closed when pending reaches 0
}

// A call tracks one command from the queue to its reply.
type call struct {
	encoded      []byte
	keys         int
	highPriority bool
	isSingle     bool
	format       fsm.Format // log format of encoded, which also determines the command's semantics
	first        bool       // the command must be the first of its entry; see startsEntry
	necessity    necessity
	queued       int64     // when the call was queued, in Unix ns; 0 unless calls are timed
	lingerSince  time.Time // when the call was queued, if it may linger; otherwise zero
	waited       time.Duration
	state        atomic.Int32 // callQueued, then either callAbandoned, or callTaken and callCompleted
	reply        Reply        // valid once state is callCompleted
	proposal     *proposal
}

const (
	callQueued int32 = iota
	callTaken
	callAbandoned
	callCompleted
)

// complete sets the call's reply, and wakes the caller if this was the last pending call of its
// proposal. It must be called at most once for each call.
func (c *call) complete(r Reply) {
	c.reply = r
	c.state.Store(callCompleted)
	if c.proposal.pending.Add(-1) == 0 {
		close(c.proposal.done)
	}
}

// Propose commits a command to the log and returns its result. The caller must have validated the
// lease requests of an fsm.Exchange. The errors are:
//
//   - ErrNotLeader, ErrOverloaded, ErrNoSpace, ErrTooLarge, ErrClusterVersion, or the error of the
//     command's Validate method: nothing was proposed.
//   - ErrOutcomeUnknown: the command may still take effect.
//   - ctx's error, wrapped together with either ErrNotProposed or ErrOutcomeUnknown.
//
// If the state machine rejected the command, Propose returns a nil error, and Applied.Err is the
// reason.
func (p *Proposer) Propose(ctx context.Context, cmd fsm.Command) (Applied, error) {
	return p.proposeIn(ctx, p.clusterVersion(), cmd)
}

// proposeIn is like Propose, but encodes the command in log format f. It is for the commands that
// set the cluster version, which is the format of their entry.
func (p *Proposer) proposeIn(ctx context.Context, f fsm.Format, cmd fsm.Command) (Applied, error) {
	r := p.proposeAll(ctx, f, []Request{{Command: cmd, HighPriority: true}}, 0)[0]
	return r.Applied, r.Err
}

// ProposeAll commits several commands to the log and returns one reply for each. The commands are
// queued together and in order, but may end up in different entries. A command may fail while a
// later one succeeds, so the commands must not depend on each other. The errors are those of
// Propose.
//
// linger is how long the commands may wait in the queue to share an entry with other commands,
// because an entry costs far more than an additional command in it. Pass 0 if a client is waiting
// for the result.
func (p *Proposer) ProposeAll(ctx context.Context, requests []Request, linger time.Duration) []Reply {
	return p.proposeAll(ctx, p.clusterVersion(), requests, linger)
}

func (p *Proposer) proposeAll(ctx context.Context, f fsm.Format, requests []Request, linger time.Duration) []Reply {
	replies := make([]Reply, len(requests))
	if len(requests) == 0 {
		return replies
	}
	all := &proposal{calls: make([]call, len(requests)), done: make(chan struct{})}
	all.pending.Store(int64(len(requests)))
	valid := make([]*call, 0, len(requests))
	for i, r := range requests {
		c, cmd := &all.calls[i], r.Command
		c.keys, c.highPriority, c.isSingle = r.Keys, r.HighPriority, r.Single
		c.proposal, c.format, c.first = all, f, startsEntry(cmd)
		c.necessity = necessityOf(cmd)
		var err error
		c.encoded, err = p.encode(f, cmd)
		if err != nil {
			c.complete(Reply{Err: err})
			continue
		}
		valid = append(valid, c)
	}
	p.enqueue(valid, linger)
	select {
	case <-all.done:
	case <-ctx.Done():
	}
	for i := range all.calls {
		replies[i] = all.calls[i].result(ctx)
	}
	return replies
}

// startsEntry reports whether cmd must be the first command of its entry. That is true of a clock
// step, so that all other commands of the entry, and all its results, see the same cluster clock.
func startsEntry(cmd fsm.Command) bool {
	if audited, ok := cmd.(*fsm.Audited); ok {
		cmd = audited.Command
	}
	_, steps := cmd.(fsm.Step)
	return steps
}

// encode validates cmd and encodes it in log format f.
func (p *Proposer) encode(f fsm.Format, cmd fsm.Command) ([]byte, error) {
	if err := cmd.Validate(); err != nil {
		return nil, err
	}
	if f < fsm.NewestFormat { // MinFormat encodes and decodes the command, which is necessary only during an upgrade.
		if since := fsm.MinFormat(cmd); since > f {
			return nil, fmt.Errorf("%T needs cluster version %d, the cluster has %d: %w", cmd, since, f, ErrClusterVersion)
		}
	}
	encoded := f.Encode(cmd)
	limit := p.cfg.MaxBytes
	if fsm.CarriesPolicies(cmd) {
		limit = max(limit, p.cfg.MaxPolicyBytes)
	}
	if len(encoded) > limit {
		return nil, fmt.Errorf("command of %d bytes, at most %d fit into an entry: %w", len(encoded), limit, ErrTooLarge)
	}
	return encoded, nil
}

// enqueue appends calls to the queue. It completes them with ErrNotLeader if the queue is closed.
func (p *Proposer) enqueue(calls []*call, linger time.Duration) {
	now := time.Now()
	p.mu.Lock()
	defer p.mu.Unlock()
	if !p.accepting {
		p.refuse(calls)
		return
	}
	wasDue := p.batchDue()
	for _, c := range calls {
		if p.times != nil {
			c.queued = now.UnixNano()
		}
		if linger > 0 {
			c.lingerSince = now
		}
		due := &p.otherDue
		if c.isSingle {
			due = &p.singleDue
			p.singles.Arrive()
		}
		*due = earlier(*due, now.Add(linger))
		p.queue.push(c)
	}
	if !p.batchDue().Equal(wasDue) {
		p.signal()
	}
}

// result returns the call's reply. If there is none because ctx ended first, result abandons a call
// that is still queued and returns ErrNotProposed, or returns ErrOutcomeUnknown if the call is
// already in a batch.
func (c *call) result(ctx context.Context) Reply {
	switch {
	case c.state.Load() == callCompleted:
		return c.reply
	case c.state.CompareAndSwap(callQueued, callAbandoned):
		return Reply{Err: fmt.Errorf("%w: %w", ErrNotProposed, context.Cause(ctx))}
	}
	return Reply{Err: fmt.Errorf("%w: %w", ErrOutcomeUnknown, context.Cause(ctx))}
}

// ProposeAll calls Proposer.ProposeAll. If this node is not the leader, all commands fail with
// ErrNotLeader.
func (n *Node) ProposeAll(ctx context.Context, requests []Request, linger time.Duration) []Reply {
	if n.leading.Load() {
		return n.proposer.ProposeAll(ctx, requests, linger)
	}
	replies := make([]Reply, len(requests))
	for i := range replies {
		replies[i].Err = ErrNotLeader
	}
	return replies
}
