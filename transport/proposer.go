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
	"github.com/tkcoord/tkcoord/internal/mutant"
)

// Further errors of Propose. Nothing was proposed, so it is safe to try again.
var (
	// ErrNotProposed: the caller's context ended while the command waited.
	ErrNotProposed = errors.New("not proposed")
	// ErrOverloaded: too many commands wait. Try again later.
	ErrOverloaded = errors.New("overloaded")
	// ErrTooLarge: the command does not fit into one log entry.
	ErrTooLarge = errors.New("command too large")
)

// ProposerConfig holds the bounds of a Proposer.
type ProposerConfig struct {
	// MaxCommands and MaxBytes bound one batch, which becomes one log entry. A
	// larger batch means fewer writes to the disk, and a longer wait for its first
	// command.
	MaxCommands int
	MaxBytes    int
	// InFlight is how many entries may be on their way through raft at once.
	// Meanwhile new commands are collected for the next entry. With 1 there are
	// few and large entries. More helps only if batches are full and processors
	// idle.
	InFlight int
	// MaxQueue and MaxQueueBytes bound the commands that wait. Beyond them
	// Propose refuses with ErrOverloaded.
	MaxQueue      int
	MaxQueueBytes int
	// EnqueueTimeout is how long raft may take to accept an entry.
	EnqueueTimeout time.Duration
}

// DefaultProposerConfig suits a disk that syncs in about a millisecond.
func DefaultProposerConfig() ProposerConfig {
	return ProposerConfig{
		MaxCommands:    1024,
		MaxBytes:       fsm.MaxEntryBytes,
		InFlight:       1,
		MaxQueue:       16_384,
		MaxQueueBytes:  32 << 20,
		EnqueueTimeout: 2 * time.Second,
	}
}

// A Proposer puts commands through the log in batches. While one entry is being
// written it collects the commands that arrive, and proposes them as the next
// entry. So entries grow with the load, and no command waits for a batch to
// fill unless it may, see ProposeAll.
//
// Propose is safe for concurrent use. Commands are accepted from accept(true)
// until lead returns.
type Proposer struct {
	cfg            ProposerConfig
	apply          func(entry []byte, timeout time.Duration) raft.ApplyFuture
	stamp          func() clock.Millis
	clusterVersion func() fsm.Format                       // in which arriving commands are encoded
	term           uint64                                  // of the leadership that lead is for; 0 for any
	id             uint64                                  // in every entry, so that the replica builds results for it
	predictOutcome func(entry []byte) (fsm.Outcome, error) // for a planted bug, see ackEarly
	times          func(index uint64) applyTimes           // makes answers carry a Timing; nil does not

	mu        sync.Mutex // guards the rest
	accepting bool
	queue     []*call
	bytes     int
	flushAt   time.Time     // the earliest in the queue
	wakeup    chan struct{} // holds one token while the queue may be non-empty
	paused    bool          // nothing is taken off the queue
	inFlight  int           // batches that were taken and are not settled
	drained   chan struct{} // closed when none is any more; nil while nobody waits for it
}

// NewProposer returns a proposer that accepts nothing yet. id must
// not be 0 and differ from those of all other processes.
func NewProposer(cfg ProposerConfig, id uint64, apply func([]byte, time.Duration) raft.ApplyFuture, stamp func() clock.Millis) *Proposer {
	oldest := func() fsm.Format { return fsm.OldestFormat }
	return &Proposer{cfg: cfg, id: id, apply: apply, stamp: stamp, clusterVersion: oldest, wakeup: make(chan struct{}, 1)}
}

func (p *Proposer) signal() {
	select {
	case p.wakeup <- struct{}{}:
	default:
	}
}

// lead proposes what arrives until ctx ends, which is when leadership does.
// tick is how long the log may stay silent: the clock of the state machine, and
// with it the end of windows, only moves with entries.
//
// It returns when no entry of its own is in flight any more. Commands that were
// not proposed by then are refused.
func (p *Proposer) lead(ctx context.Context, tick time.Duration) {
	slots := make(chan struct{}, p.cfg.InFlight)
	var inFlight sync.WaitGroup
	defer func() {
		p.setAccepting(false)
		inFlight.Wait()
	}()
	idle := time.NewTimer(tick)
	defer idle.Stop()
	var batch fsm.Batch
	for {
		select {
		case <-ctx.Done():
			return
		case slots <- struct{}{}:
		}
		idle.Reset(tick)
		stamp := p.stamp
		if mutant.Active(mutant.StampEarly) {
			early := p.stamp()
			stamp = func() clock.Millis { return early }
		}
		calls, ok := p.nextBatch(ctx, idle.C)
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
		// NB: the batch is closed before the clock is read, so the stamp is later
		// than the sending of everything in it.
		entry := batch.Finish(stamp(), p.id)
		taken := len(calls) > 0
		if mutant.Active(mutant.AckEarly) {
			calls = p.ackEarly(entry, calls)
		}
		submitted := submission{commands: len(calls), bytes: len(entry)}
		if p.times != nil {
			submitted.at = time.Now()
		}
		future := p.apply(entry, p.cfg.EnqueueTimeout)
		inFlight.Go(func() {
			p.completeCalls(ctx, future, calls, submitted)
			if taken {
				p.finishBatch()
			}
			<-slots
		})
	}
}

// nextBatch waits for the next batch. When silence ends first it is empty: such an
// entry carries only its stamp. During a pause there is neither. It reports false
// when ctx ends.
func (p *Proposer) nextBatch(ctx context.Context, tick <-chan time.Time) ([]*call, bool) {
	for unreachable := false; ; {
		calls, rest := p.takeBatch(unreachable)
		if len(calls) > 0 {
			if ctx.Err() == nil {
				return calls, true
			}
			p.finishBatch()
			return calls, p.refuse(calls)
		}
		if unreachable && !p.isPaused() {
			return nil, true
		}
		var due <-chan time.Time
		if rest > 0 {
			due = time.After(rest)
		}
		select {
		case <-ctx.Done():
			return nil, false
		case <-tick:
			unreachable = true
		case <-due:
		case <-p.wakeup:
		}
	}
}

// refuse answers calls that were taken and not proposed. It reports false.
func (p *Proposer) refuse(calls []*call) bool {
	for _, c := range calls {
		c.complete(Reply{Err: ErrNotLeader})
	}
	return false
}

// setAccepting opens or closes the queue. Closing refuses what waits in it.
func (p *Proposer) setAccepting(accepting bool) {
	p.mu.Lock()
	refused := p.queue
	p.accepting, p.queue, p.bytes = accepting, nil, 0
	p.mu.Unlock()
	p.refuse(refused)
}

// takeBatch removes a batch from the front of the queue: commands of one format, as the
// entry has only one, and at most one that must be the first. While all in the queue may
// wait it takes none, unless there will be an entry anyway, and returns for how long.
func (p *Proposer) takeBatch(force bool) (calls []*call, rest time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.paused || len(p.queue) == 0 {
		return nil, 0
	}
	if !p.flushAt.IsZero() && !force {
		rest = time.Until(p.flushAt)
		if rest > 0 {
			return nil, rest
		}
	}
	size, n := 0, 0
	for _, c := range p.queue {
		if len(calls) == p.cfg.MaxCommands || size+len(c.encoded) > p.cfg.MaxBytes ||
			len(calls) > 0 && (c.first || c.format != calls[0].format) {
			break
		}
		n++
		p.bytes -= len(c.encoded)
		if c.state.CompareAndSwap(callQueued, callTaken) {
			calls = append(calls, c)
			size += len(c.encoded)
			if !c.lingerSince.IsZero() {
				c.waited = time.Since(c.lingerSince)
			}
		}
	}
	p.queue = p.queue[n:]
	if len(p.queue) > 0 {
		p.flushAt = time.Time{}
		p.signal()
	} else {
		p.queue = nil
	}
	if len(calls) > 0 {
		p.inFlight++
	}
	return calls, 0
}

// completeCalls answers the calls of one entry. A future that raft never answers, as
// happens when it shuts down under load, becomes an unknown outcome once
// leadership has ended and a grace has passed.
func (p *Proposer) completeCalls(ctx context.Context, future raft.ApplyFuture, calls []*call, submitted submission) {
	out, err := p.awaitOutcome(ctx, future)
	if err == nil && len(out.Results) != len(calls) {
		panic(fmt.Sprintf("transport: entry %d has %d results for %d commands", out.Index, len(out.Results), len(calls)))
	}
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

func (p *Proposer) awaitOutcome(ctx context.Context, future raft.ApplyFuture) (fsm.Outcome, error) {
	answered := make(chan error, 1)
	go func() { answered <- future.Error() }()
	var err error
	select {
	case err = <-answered:
	case <-ctx.Done():
		select {
		case err = <-answered:
		case <-time.After(futureGrace):
			return fsm.Outcome{}, fmt.Errorf("%w: leadership ended and raft did not answer", ErrOutcomeUnknown)
		}
	}
	switch {
	case err == nil:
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

// futureGrace is how long after the end of leadership a future may still be
// answered. Raft answers them all when it steps down; only a shutdown under load
// leaves some behind.
const futureGrace = 2 * time.Second
