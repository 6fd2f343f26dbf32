package edge

import (
	"context"
	"sync/atomic"

	"github.com/tkcoord/tkcoord/clock"
)

// A Slot is the right to have a request in flight. It may be copied, and is safe for concurrent
// use. The zero Slot holds nothing, and its context never ends.
type Slot struct {
	cell       *cell
	generation uint64 // of the cell
	epoch      *shareEpoch
	token      uint64
}

// A cell has what Release needs. Cells are used again, so that a slot costs no allocation. A
// slot owns its cell while their turns are equal.
type cell struct {
	generation atomic.Uint64
	key        *guardKey
	n          int64
	inUse      int64 // at this edge when it was taken, itself included
	start      clock.Nanos
	permit     *Permit  // nil if it counts against the share
	_          [16]byte // fills a line of the processor's caches, so that no two cells share one
}

// An Outcome says how a request ended. An adaptive limit follows it.
type Outcome uint8

const (
	OK      Outcome = iota // it was served, and its duration says how busy the service is
	Dropped                // it failed in a way that shows overload, such as a timeout
	Ignored                // it says nothing about the service, for example because it never got there
)

// Release ends the request. It never waits for the cluster. Only the first call for a slot and all
// its copies does anything.
func (s Slot) Release(outcome Outcome) {
	c := s.cell
	if c == nil || !c.generation.CompareAndSwap(s.generation, s.generation+1) {
		return
	}
	o := c.key
	if outcome != Ignored && o.adaptive.Load() {
		o.samples.add(o.edge.now(), c, outcome == Dropped)
	}
	if c.permit == nil {
		o.free(c.n)
	} else {
		o.freePermit(c.permit, c.n)
		c.permit = nil
	}
	o.guard.cells.Put(c)
}

// Do calls work with a context that ends with ctx or with that of the slot, and then releases the
// slot with the outcome that work returns. It is Dropped if work panics or ctx has ended, and Ignored if
// this process was fenced.
func (s Slot) Do(ctx context.Context, work func(context.Context) Outcome) {
	outcome, own := Dropped, s.Context()
	defer func() { s.Release(outcome) }()
	both, cancel := context.WithCancelCause(ctx)
	defer cancel(ErrReleased)
	defer context.AfterFunc(own, func() { cancel(context.Cause(own)) })()
	switch result := work(both); {
	case own.Err() != nil:
		outcome = Ignored
	case ctx.Err() == nil:
		outcome = result
	}
}

// Context returns a context that ends when this process is fenced: its share was not renewed in
// time, or the edge was closed. context.Cause then says ErrLost or ErrClosed. The work must stop
// within three quarters of the policy's heartbeatMs, 750 ms by default; then others may have its
// place. Do not use the context after Release, which may or may not end it.
func (s Slot) Context() context.Context {
	if s.epoch == nil {
		return context.Background()
	}
	return s.epoch.ctx
}

// Held reports whether the cluster counts the slot, by the clock. After a pause of the process it may say no
// earlier than Context.
func (s Slot) Held() bool {
	return s.token != 0 && s.cell.generation.Load() == s.generation && s.epoch.isValid()
}

// Token returns the fencing token of the slot, see Permit.Token. Slots of one process may have the
// same one. It is 0 for a slot that the cluster does not count: in shadow mode, and under
// GuardOptions.LocalLimit. Tokens of shares are ordered within one cluster only. For a lock
// over several regions use the mode Permits: those tokens come from the root.
func (s Slot) Token() uint64 { return s.token }
