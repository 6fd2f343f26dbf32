package transport

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/internal/hraft"
)

// ReadConfig holds the dependencies of a ReadIndexer.
type ReadConfig struct {
	ID raft.ServerID // this node's server id

	// Raft is the part of *raft.Raft that a ReadIndexer uses.
	Raft interface {
		State() raft.RaftState
		CurrentTerm() uint64
		CommitIndex() uint64
		VerifyLeader() raft.Future
		GetConfiguration() raft.ConfigurationFuture
	}
	// Log is Raft's log store.
	Log interface {
		GetLog(index uint64, out *raft.Log) error
	}
	// Peers tells which servers have acknowledged this node as the leader; see hraft.Acks. In a
	// Node it is the *stream.Transport.
	Peers interface {
		Begin() (round uint64)
		Acknowledged(peer raft.ServerID, term, round uint64) bool
	}
	// Applied waits until the state machine has applied an entry.
	Applied interface {
		Wait(ctx context.Context, index uint64) error
	}

	// Timeout is how long a majority may take to confirm that this node leads.
	// After that Await fails with ErrNotLeader. If it is shorter than the round
	// trip to the other voters, no read succeeds.
	Timeout time.Duration
}

// A ReadIndexer lets the leader read its own state machine linearizably without writing to the log
// (ReadIndex; see section 6.4 of Ongaro's thesis). It serves reads in rounds. For the reads that
// arrived before a round begins, it
//
//  1. checks that an entry of the current term was committed (see Established), so that the commit
//     index covers everything that earlier leaders acknowledged;
//  2. records the commit index;
//  3. checks that a quorum acknowledges this node as the leader of the term, in responses to
//     requests that were sent after the round began, so that no newer leader can have acknowledged
//     a write before the round;
//  4. checks that the term has not changed;
//  5. waits until the state machine has applied the log up to the recorded index.
//
// Only one round runs at a time. A read that arrives during a round waits for the next one, because
// the current round may be confirmed by responses that are older than the read. For the same
// reason, Raft's VerifyLeader is not enough for step 3; see hraft.Acks.
//
// A ReadIndexer is safe for concurrent use.
type ReadIndexer struct {
	cfg         ReadConfig
	established atomic.Uint64 // the last term passed to Established

	// verifying holds a token while a call of VerifyLeader is outstanding. If Raft hangs, that call
	// never returns, and the token prevents further calls from piling up.
	verifying chan struct{}

	mu      sync.Mutex // guards running and next
	running bool       // a goroutine is running rounds, or is about to
	next    *readRound // the round that new reads join; nil if no read is waiting

	// last caches the argument and the result of the last call of lastCommand. Only the goroutine
	// that runs rounds uses it.
	last struct{ index, command uint64 }
}

// A readRound is one confirmation of leadership, shared by all reads that joined it before it
// began.
type readRound struct {
	done    chan struct{} // closed after the other fields are set
	index   uint64        // the read index
	command uint64        // index of the last command entry at or before index
	err     error
}

// NewReadIndexer returns a ReadIndexer that refuses reads until Established is called.
func NewReadIndexer(c ReadConfig) *ReadIndexer {
	return &ReadIndexer{cfg: c, verifying: make(chan struct{}, 1)}
}

// Established allows reads in a term. Call it once this node is the leader of the term and has
// applied an entry that it proposed in the term, such as a barrier.
func (r *ReadIndexer) Established(term uint64) { r.established.Store(term) }

// Await waits until the local state machine has applied every command that was acknowledged before
// the call, and returns the read index. It fails with ErrNotLeader or with ctx's error.
func (r *ReadIndexer) Await(ctx context.Context) (index uint64, err error) {
	round := r.join()
	select {
	case <-ctx.Done():
		return 0, context.Cause(ctx)
	case <-round.done:
	}
	if round.err != nil {
		return 0, round.err
	}
	if err := r.cfg.Applied.Wait(ctx, round.command); err != nil {
		return 0, err
	}
	return round.index, nil
}

// join returns the next round, and starts the goroutine that runs rounds if necessary.
func (r *ReadIndexer) join() *readRound {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.next == nil {
		r.next = &readRound{done: make(chan struct{})}
	}
	round := r.next
	if !r.running {
		r.running = true
		go r.run()
	}
	return round
}

// run runs rounds until no read is waiting.
func (r *ReadIndexer) run() {
	for {
		r.mu.Lock()
		round := r.next
		r.next = nil // NB: later reads join a new round
		r.running = round != nil
		r.mu.Unlock()
		if round == nil {
			return
		}
		round.index, round.command, round.err = r.confirm()
		close(round.done)
	}
}

// confirm performs steps 1 to 4 of one round. It returns the read index and the index of the last
// command at or before it.
func (r *ReadIndexer) confirm() (index, command uint64, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), r.cfg.Timeout)
	defer cancel()
	round := r.cfg.Peers.Begin()
	term := r.cfg.Raft.CurrentTerm()
	if err := r.checkLeader(term); err != nil {
		return 0, 0, err
	}
	index = r.cfg.Raft.CommitIndex()
	for {
		if err := r.verify(ctx); err != nil {
			return 0, 0, fmt.Errorf("%w in term %d: %w", ErrNotLeader, term, err)
		}
		if err := r.checkLeader(term); err != nil {
			return 0, 0, err
		}
		if r.hasQuorum(term, round) {
			break
		}
		// VerifyLeader was satisfied by responses to requests from before this round. It has also
		// sent new heartbeats, so the retry takes only one more round trip.
	}
	command, err = r.lastCommand(index)
	return index, command, err
}

// checkLeader returns ErrNotLeader unless this node is the leader of term and Established was
// called for term.
func (r *ReadIndexer) checkLeader(term uint64) error {
	switch {
	case r.cfg.Raft.State() != raft.Leader || r.cfg.Raft.CurrentTerm() != term:
		return fmt.Errorf("%w in term %d", ErrNotLeader, term)
	case r.established.Load() != term:
		return fmt.Errorf("%w in term %d: it has just begun", ErrNotLeader, term)
	}
	return nil
}

// verify makes Raft send heartbeats immediately, and waits for responses from a quorum.
func (r *ReadIndexer) verify(ctx context.Context) error {
	select {
	case r.verifying <- struct{}{}:
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	return hraft.AwaitCall(ctx, func() error {
		defer func() { <-r.verifying }()
		return r.cfg.Raft.VerifyLeader().Error()
	})
}

// hasQuorum reports whether a majority of the voters has acknowledged a request of term that was
// sent in round or later.
func (r *ReadIndexer) hasQuorum(term, round uint64) bool {
	voters, agree := 0, 0
	for _, s := range r.cfg.Raft.GetConfiguration().Configuration().Servers {
		if s.Suffrage != raft.Voter {
			continue
		}
		voters++
		if s.ID == r.cfg.ID || r.cfg.Peers.Acknowledged(s.ID, term, round) {
			agree++
		}
	}
	return agree > voters/2
}

// lastCommand returns the index of the last command entry at or before a committed index. A read
// must wait for that entry rather than for index, because the state machine never sees Raft's
// internal entries. lastCommand returns 0 if the last command is in the snapshot, which the state
// machine already contains.
func (r *ReadIndexer) lastCommand(index uint64) (uint64, error) {
	command := r.last.command
	for i := index; i > r.last.index; i-- {
		var e raft.Log
		err := r.cfg.Log.GetLog(i, &e)
		if errors.Is(err, raft.ErrLogNotFound) {
			command = 0
			break
		}
		if err != nil {
			return 0, fmt.Errorf("%w: %w", ErrNotLeader, err)
		}
		if e.Type == raft.LogCommand {
			command = i
			break
		}
	}
	r.last.index, r.last.command = index, command
	return command, nil
}
