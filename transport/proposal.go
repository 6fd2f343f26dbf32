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
	Waited time.Duration // for others to share the entry, see ProposeAll
	Timing *Timing       // nil unless NodeConfig.Timed
}

// A Reply is what Propose would have returned for one of several commands.
type Reply struct {
	Applied Applied
	Err     error
}

// A proposal is the commands of one call of ProposeAll.
type proposal struct {
	calls   []call
	pending atomic.Int64  // calls without a reply
	done    chan struct{} // closed when there are none
}

// A call is one command on its way.
type call struct {
	encoded     []byte
	format      fsm.Format // in which it is encoded, and means what it means
	first       bool       // in its entry, see startsEntry
	queued      int64      // Unix ns, if calls are timed
	lingerSince time.Time  // when it was queued, if it may wait for others
	waited      time.Duration
	state       atomic.Int32 // queued, then given up, or taken and answered
	reply       Reply        // once it is answered
	proposal    *proposal
}

const (
	callQueued int32 = iota
	callTaken
	callAbandoned
	callCompleted
)

// complete is called once for each call that is not given up.
func (c *call) complete(r Reply) {
	c.reply = r
	c.state.Store(callCompleted)
	if c.proposal.pending.Add(-1) == 0 {
		close(c.proposal.done)
	}
}

// Propose puts a command through the log and returns its result. The asks of an
// Exchange must have been validated. Errors:
//
//   - ErrNotLeader, ErrOverloaded, ErrTooLarge, ErrClusterVersion, or the error of the command's
//     Validate: nothing was proposed.
//   - ErrOutcomeUnknown: the command may still take effect.
//   - ctx's error, wrapped with one of ErrNotProposed and ErrOutcomeUnknown.
//
// If the state machine refused the command, Propose returns no error, and
// Applied.Err says why.
func (p *Proposer) Propose(ctx context.Context, cmd fsm.Command) (Applied, error) {
	return p.proposeIn(ctx, p.clusterVersion(), cmd)
}

// proposeIn is Propose with a format of the caller's choice, which only what sets the
// level has: Genesis and Raise.
func (p *Proposer) proposeIn(ctx context.Context, f fsm.Format, cmd fsm.Command) (Applied, error) {
	r := p.proposeAll(ctx, f, []fsm.Command{cmd}, 0)[0]
	return r.Applied, r.Err
}

// ProposeAll puts several commands through the log and returns when each has a reply.
// They are queued together and in their order, but may come into different entries. A
// command may fail while a later one succeeds, so they must not depend on each other.
// Errors are those of Propose.
//
// patience is how long they may wait for others that need an entry anyway, since an entry
// costs the nodes much more than a command in it. 0 if somebody needs the answer now.
func (p *Proposer) ProposeAll(ctx context.Context, cmds []fsm.Command, linger time.Duration) []Reply {
	return p.proposeAll(ctx, p.clusterVersion(), cmds, linger)
}

func (p *Proposer) proposeAll(ctx context.Context, f fsm.Format, cmds []fsm.Command, linger time.Duration) []Reply {
	replies := make([]Reply, len(cmds))
	if len(cmds) == 0 {
		return replies
	}
	all := &proposal{calls: make([]call, len(cmds)), done: make(chan struct{})}
	all.pending.Store(int64(len(cmds)))
	fit := make([]*call, 0, len(cmds))
	for i, cmd := range cmds {
		c := &all.calls[i]
		c.proposal, c.format, c.first = all, f, startsEntry(cmd)
		var err error
		c.encoded, err = p.encode(f, cmd)
		if err != nil {
			c.complete(Reply{Err: err})
			continue
		}
		fit = append(fit, c)
	}
	p.enqueue(fit, linger)
	select {
	case <-all.done:
	case <-ctx.Done():
	}
	for i := range all.calls {
		replies[i] = all.calls[i].result(ctx)
	}
	return replies
}

// startsEntry reports whether a command must be the first of its entry. A Step is: so
// the clock is the same for all other commands of the entry, and for its answers.
func startsEntry(cmd fsm.Command) bool {
	_, steps := cmd.(fsm.Step)
	return steps
}

// encode checks and encodes a command.
func (p *Proposer) encode(f fsm.Format, cmd fsm.Command) ([]byte, error) {
	if err := cmd.Validate(); err != nil {
		return nil, err
	}
	if since := fsm.MinFormat(cmd); since > f {
		return nil, fmt.Errorf("%T needs level %d, the cluster has %d: %w", cmd, since, f, ErrClusterVersion)
	}
	encoded := f.Encode(cmd)
	if len(encoded) > p.cfg.MaxBytes {
		return nil, fmt.Errorf("command of %d bytes, at most %d fit into an entry: %w", len(encoded), p.cfg.MaxBytes, ErrTooLarge)
	}
	return encoded, nil
}

// enqueue queues calls, or answers why it does not.
func (p *Proposer) enqueue(calls []*call, linger time.Duration) {
	var now int64
	if p.times != nil {
		now = time.Now().UnixNano()
	}
	var lingerSince, due time.Time
	if linger > 0 {
		lingerSince = time.Now()
		due = lingerSince.Add(linger)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, c := range calls {
		switch {
		case !p.accepting:
			c.complete(Reply{Err: ErrNotLeader})
		case len(p.queue) >= p.cfg.MaxQueue || p.bytes+len(c.encoded) > p.cfg.MaxQueueBytes:
			c.complete(Reply{Err: fmt.Errorf("%d commands of %d bytes wait: %w", len(p.queue), p.bytes, ErrOverloaded)})
		default:
			c.queued, c.lingerSince = now, lingerSince
			if len(p.queue) == 0 || due.Before(p.flushAt) {
				p.flushAt = due
			}
			p.queue = append(p.queue, c)
			p.bytes += len(c.encoded)
		}
	}
	p.signal()
}

// result returns the reply to a call, or why there is none when ctx ends.
func (c *call) result(ctx context.Context) Reply {
	switch {
	case c.state.Load() == callCompleted:
		return c.reply
	case c.state.CompareAndSwap(callQueued, callAbandoned):
		return Reply{Err: fmt.Errorf("%w: %w", ErrNotProposed, context.Cause(ctx))}
	}
	return Reply{Err: fmt.Errorf("%w: %w", ErrOutcomeUnknown, context.Cause(ctx))}
}

// ProposeAll is Proposer.ProposeAll. On a node that does not lead all commands fail
// with ErrNotLeader.
func (n *Node) ProposeAll(ctx context.Context, cmds []fsm.Command, linger time.Duration) []Reply {
	if n.leading.Load() {
		return n.proposer.ProposeAll(ctx, cmds, linger)
	}
	replies := make([]Reply, len(cmds))
	for i := range replies {
		replies[i].Err = ErrNotLeader
	}
	return replies
}
