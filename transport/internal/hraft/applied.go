package hraft

import (
	"context"
	"sync"
)

// An AppliedIndex is the index of the last entry that the state machine has applied. It never
// decreases. It differs from Raft's own AppliedIndex, which is the index of the last entry that was
// queued for the state machine.
//
// The zero value is 0. An AppliedIndex is safe for concurrent use.
type AppliedIndex struct {
	mu    sync.Mutex // guards the fields below
	index uint64
	moved chan struct{} // closed at the next Advance; nil if there are no waiters
}

// Advance records that the entry with index to has been applied, or restored from a snapshot.
func (a *AppliedIndex) Advance(to uint64) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.index = max(a.index, to)
	if a.moved != nil {
		close(a.moved)
		a.moved = nil
	}
}

// Load returns the index, 0 if nothing was applied.
func (a *AppliedIndex) Load() uint64 {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.index
}

// Wait returns when entry index has been applied, or with ctx's error.
func (a *AppliedIndex) Wait(ctx context.Context, index uint64) error {
	for {
		a.mu.Lock()
		if a.index >= index {
			a.mu.Unlock()
			return nil
		}
		if a.moved == nil {
			a.moved = make(chan struct{})
		}
		moved := a.moved
		a.mu.Unlock()
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-moved:
		}
	}
}
