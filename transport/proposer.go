package transport

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/hashicorp/raft"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport/internal/gather"
)

// Propose returns these errors if the command was not proposed, so a retry cannot apply it twice.
var (
	// ErrNotProposed means that the caller's context ended while the command was still queued.
	ErrNotProposed = errors.New("not proposed")
	// ErrOverloaded means that the node has more work than it can do. The caller should retry later.
	ErrOverloaded = errors.New("overloaded")
	// ErrTooLarge means that the command does not fit into one log entry.
	ErrTooLarge = errors.New("command too large")
)

// ProposerConfig holds the bounds of a Proposer.
type ProposerConfig struct {
	// MaxCommands and MaxBytes bound one batch, which becomes one log entry. A
	// larger batch means fewer writes to the disk, and a longer wait for its first
	// command.
	MaxCommands int
	MaxBytes    int
	// MaxPolicyBytes bounds a command that carries policies. If it exceeds MaxBytes, it gets an entry
	// of its own.
	MaxPolicyBytes int
	// MaxKeys bounds the time that an entry takes to apply, and so the time for which it delays the
	// next entry. A batch takes no more commands of one priority once they have MaxKeys keys, apart
	// from a few single commands.
	MaxKeys int
	// MaxGather is the longest time after an entry for which the next entry waits for the callers of single commands;
	// see Request.Single. With 0, it never waits.
	MaxGather time.Duration
	// EnqueueTimeout is how long raft may take to accept an entry.
	EnqueueTimeout time.Duration
}

// DefaultProposerConfig returns bounds that suit a disk that syncs in about a millisecond.
func DefaultProposerConfig() ProposerConfig {
	return ProposerConfig{
		MaxCommands:    fsm.MaxBatchCmds,
		MaxBytes:       fsm.MaxEntryBytes,
		MaxPolicyBytes: fsm.MaxPolicyCommandBytes,
		MaxKeys:        4096,
		MaxGather:      5 * time.Millisecond,
		EnqueueTimeout: 2 * time.Second,
	}
}

// A Proposer submits commands to Raft in batches. While one entry is being written, the Proposer
// queues the commands that arrive, and then proposes them together as the next entry. Entries
// therefore grow with the load. A command waits for further commands only if its caller allows it to
// linger (see ProposeAll), or if it is a Request.Single and other such callers are expected.
//
// The queue holds only commands whose callers are waiting, and has no bound of its own. The node's
// admission control bounds the callers, with the help of Node.Backlogged.
//
// Propose is safe for concurrent use. Commands are accepted from the call of setAccepting(true)
// until lead returns.
type Proposer struct {
	cfg            ProposerConfig
	apply          func(entry []byte, timeout time.Duration) raft.ApplyFuture
	stamp          func() clock.Millis
	clusterVersion func() fsm.Format             // returns the log format for new commands
	term           uint64                        // Raft term in which the entries are valid; 0 for any term
	id             uint64                        // written into each entry, so that the local replica builds its results
	times          func(index uint64) applyTimes // if not nil, results carry a Timing
	restrict       func() restriction            // if not nil, returns which commands the log has no room for

	mu        sync.Mutex // guards the fields below
	accepting bool
	queue     commandQueue
	// singleDue and otherDue are the earliest times at which a queued call stops lingering, for the calls that
	// are a Request.Single and for the others. Each is zero if there is no such call.
	singleDue, otherDue time.Time
	// singles counts the callers of single commands that are expected back.
	singles gather.Forecast
	// submittedAt is when the entry in flight was submitted, or zero if there is none.
	submittedAt time.Time
	// completedAt is when the last entry had its outcome.
	completedAt time.Time

	wakeup   chan struct{} // signaled when the queue may be non-empty
	ticks    chan struct{} // signaled when an entry is wanted even without commands
	paused   bool          // no batch is taken from the queue
	inFlight bool          // a batch was taken and has not completed
	drained  chan struct{} // closed when that batch completes; nil unless pause is waiting
}

// MinGatheredCallers is how many single commands an entry must have had for the next entry to wait for their callers.
const MinGatheredCallers = 18

// NewProposer returns a Proposer that does not accept commands yet. id must be non-zero and must
// differ from the ids of all other processes. apply submits an entry to Raft, and stamp returns the
// time on the cluster clock for an entry.
func NewProposer(cfg ProposerConfig, id uint64, apply func([]byte, time.Duration) raft.ApplyFuture, stamp func() clock.Millis) *Proposer {
	oldest := func() fsm.Format { return fsm.OldestFormat }
	return &Proposer{
		cfg: cfg, id: id, apply: apply, stamp: stamp, clusterVersion: oldest,
		wakeup: make(chan struct{}, 1), ticks: make(chan struct{}, 1), singles: gather.Forecast{MinCallers: MinGatheredCallers},
	}
}

// tick makes lead propose another entry, which is empty if no command is queued. It does not wait.
// A tick is never refused, and one that is requested before lead runs is kept until then.
func (p *Proposer) tick() {
	select {
	case p.ticks <- struct{}{}:
	default:
	}
}

func (p *Proposer) signal() {
	select {
	case p.wakeup <- struct{}{}:
	default:
	}
}

// lead proposes queued commands, one entry at a time, until ctx is cancelled by the loss of leadership.
//
// lead returns after its last entry has completed. Commands that are still queued fail
// with ErrNotLeader.
func (p *Proposer) lead(ctx context.Context) {
	defer p.setAccepting(false)
	var batch fsm.Batch
	for ctx.Err() == nil {
		calls, ok := p.nextBatch(ctx)
		if !ok {
			return
		}
		batch.Reset()
		batch.Term = p.term
		batch.Format = p.clusterVersion()
		if len(calls) > 0 {
			batch.Format = calls[0].format
		}
		for _, c := range calls {
			batch.AddEncoded(c.encoded)
		}
		// NB: the clock is read after the last command was added, so the stamp is later than the
		// time at which any request in the batch was sent.
		entry := batch.Finish(p.stamp(), p.id)
		submitted := submission{commands: len(calls), bytes: len(entry), at: time.Now()}
		p.beginEntry(submitted.at)
		future := p.apply(entry, p.cfg.EnqueueTimeout)
		p.completeCalls(ctx, future, calls, submitted)
		p.finishBatch()
	}
}

// nextBatch waits for the next batch of calls. If tick is called while the queue is empty, it returns
// an empty batch, whose entry carries only a stamp. During a pause it keeps waiting. It returns
// false when ctx ends.
func (p *Proposer) nextBatch(ctx context.Context) ([]*call, bool) {
	for tickDue := false; ; {
		calls, rest := p.takeBatch(tickDue)
		calls = p.applyRestriction(calls)
		if len(calls) > 0 {
			if ctx.Err() == nil {
				return calls, true
			}
			p.finishBatch()
			return calls, p.refuse(calls)
		}
		if tickDue && p.takeEmptyBatch() {
			return nil, true
		}
		var due <-chan time.Time
		if rest > 0 {
			due = time.After(rest)
		}
		select {
		case <-ctx.Done():
			return nil, false
		case <-p.ticks:
			tickDue = true
		case <-due:
		case <-p.wakeup:
		}
	}
}

// refuse completes calls that will not be proposed with ErrNotLeader. It always returns false.
func (p *Proposer) refuse(calls []*call) bool {
	for _, c := range calls {
		c.complete(Reply{Err: ErrNotLeader})
	}
	return false
}

// setAccepting opens or closes the queue. Commands that are still queued fail with ErrNotLeader.
func (p *Proposer) setAccepting(accepting bool) {
	p.mu.Lock()
	refused := p.queue.takeAll()
	p.accepting, p.singleDue, p.otherDue = accepting, time.Time{}, time.Time{}
	p.mu.Unlock()
	p.refuse(refused)
}

// takeBatch removes the next batch from the queue.
//
// If all queued commands may still wait and force is false, takeBatch returns no calls, and rest
// is the time until the batch is due.
func (p *Proposer) takeBatch(force bool) (calls []*call, rest time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.paused || p.queue.isEmpty() {
		return nil, 0
	}
	if rest := time.Until(p.batchDue()); rest > 0 && !force {
		return nil, rest
	}
	calls = p.queue.takeBatch(&p.cfg)
	p.singleDue, p.otherDue = time.Time{}, time.Time{}
	if !p.queue.isEmpty() {
		p.otherDue = time.Now()
		p.signal()
	}
	if len(calls) > 0 {
		p.inFlight = true
	}
	return calls, 0
}

// batchDue returns when the next batch must be taken, or the zero time if the queue is empty. p.mu must be held.
func (p *Proposer) batchDue() time.Time {
	due, queued := p.singleDue, len(p.queue.normal.calls)
	if gathered := p.singles.Deadline(queued); !due.IsZero() && gathered.After(due) && queued < p.cfg.MaxCommands {
		due = gathered
	}
	return earlier(due, p.otherDue)
}

// earlier returns the earlier of two times, where the zero time means never.
func earlier(a, b time.Time) time.Time {
	if a.IsZero() || !b.IsZero() && b.Before(a) {
		return b
	}
	return a
}

// beginEntry records that an entry is submitted to Raft at the given time.
func (p *Proposer) beginEntry(at time.Time) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.submittedAt = at
}

// commitDelay returns for how long the entry in flight has waited for its outcome, or 0 if there is none.
func (p *Proposer) commitDelay() time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.submittedAt.IsZero() {
		return 0
	}
	return time.Since(p.submittedAt)
}

// isIdleFor reports whether no entry has been in flight for at least d.
func (p *Proposer) isIdleFor(d time.Duration) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return !p.inFlight && time.Since(p.completedAt) >= d
}

// endEntry records that the entry in flight has its outcome, and that its calls are about to complete.
func (p *Proposer) endEntry(calls []*call) {
	singles, now := 0, time.Now()
	for _, c := range calls {
		if c.isSingle {
			singles++
		}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	// Most callers come back through a follower, which takes about as long again in each direction.
	p.singles.Answer(singles, now, min(3*now.Sub(p.submittedAt), p.cfg.MaxGather))
	p.submittedAt, p.completedAt = time.Time{}, now
}

// completeCalls waits for the outcome of one entry and completes its calls. Raft may never resolve
// the future if it shuts down under load, so the calls fail with ErrOutcomeUnknown futureGrace
// after leadership has ended.
func (p *Proposer) completeCalls(ctx context.Context, future raft.ApplyFuture, calls []*call, submitted submission) {
	out, err := p.awaitOutcome(ctx, future)
	if err == nil && len(out.Results) != len(calls) {
		panic(fmt.Sprintf("transport: entry %d has %d results for %d commands", out.Index, len(out.Results), len(calls)))
	}
	p.endEntry(calls)
	var times applyTimes
	if p.times != nil && err == nil {
		times = p.times(out.Index)
	}
	for i, c := range calls {
		if err != nil {
			c.complete(Reply{Err: err})
			continue
		}
		applied := Applied{Result: out.Results[i], Index: out.Index, Now: out.Now, Waited: c.waited}
		if p.times != nil {
			applied.Timing = submitted.timing(c, times)
		}
		c.complete(Reply{Applied: applied})
	}
}

// awaitOutcome waits for the outcome of an entry. It fails with ErrNotLeader if the entry can never
// take effect, and with ErrOutcomeUnknown if it may.
func (p *Proposer) awaitOutcome(ctx context.Context, future raft.ApplyFuture) (fsm.Outcome, error) {
	answered := make(chan error, 1)
	go func() { answered <- future.Error() }()
	var err error
	select {
	case err = <-answered:
	case <-ctx.Done():
		p.setAccepting(false) // The queued commands can go to the next leader without waiting for this entry.
		select {
		case err = <-answered:
		case <-time.After(futureGrace):
			return fsm.Outcome{}, fmt.Errorf("%w: leadership ended and raft did not answer", ErrOutcomeUnknown)
		}
	}
	switch {
	case err == nil:
	case errors.Is(err, ErrNoSpace): // the store refused the entry, and Raft has stepped down
		return fsm.Outcome{}, err
	case errors.Is(err, raft.ErrNotLeader), errors.Is(err, raft.ErrLeadershipTransferInProgress), errors.Is(err, raft.ErrEnqueueTimeout):
		return fsm.Outcome{}, fmt.Errorf("%w: %w", ErrNotLeader, err)
	default:
		return fsm.Outcome{}, fmt.Errorf("%w: %w", ErrOutcomeUnknown, err)
	}
	switch res := future.Response().(type) {
	case fsm.Outcome:
		return res, nil
	case error:
		if errors.Is(res, errVoid) {
			return fsm.Outcome{}, fmt.Errorf("%w: %w", ErrNotLeader, res)
		}
		return fsm.Outcome{}, fmt.Errorf("%w: %w", ErrOutcomeUnknown, res)
	default:
		panic(fmt.Sprintf("transport: replica answered %T", res))
	}
}

// futureGrace is how long the Proposer waits for a Raft future after leadership has ended. Raft
// resolves all futures when it steps down, but a shutdown under load can leave some unresolved.
const futureGrace = 2 * time.Second
