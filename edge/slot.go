package edge

import (
	"context"
	"sync/atomic"

	"github.com/tkcoord/tkcoord/clock"
)

// A Slot is the right to have a request in flight under a [ConcurrencyLimiter]. A Slot may be
// copied, and is safe for concurrent use. The zero Slot holds nothing, and its context is never
// canceled.
type Slot struct {
	cell *cell
	// generation is the value that cell.generation had when the slot was acquired.
	generation uint64
	// epoch provides the slot's context, and says whether its share or permit is still valid.
	epoch *shareEpoch
	token uint64
}

// A cell holds the data that Release needs. Cells are pooled, so that a slot costs no allocation. A
// Slot owns its cell as long as their generations are equal; Release increments the cell's
// generation.
type cell struct {
	generation atomic.Uint64
	key        *concurrencyKey
	n          int64
	// inUse is the number of requests in flight under the edge's share when the slot was acquired,
	// including the slot's own n. For a slot that holds permits it is just n.
	inUse int64
	// start is the time, on the edge's clock, from which the request's latency is measured.
	start clock.Nanos
	// permit holds the slot's permits. It is nil if the slot counts against the edge's share.
	permit *Permit
	_      [16]byte // The padding fills a 64-byte cache line, so that no two cells share one.
}

// An Outcome says how a request ended. An adaptive concurrency limit adjusts to the outcomes.
type Outcome uint8

const (
	// OK means that the request was served. Its latency is used as a measure of the service's load.
	OK Outcome = iota
	// Dropped means that the request failed in a way that indicates overload, such as a timeout.
	Dropped
	// Ignored means that the request says nothing about the service's load, for example because it
	// never reached the service.
	Ignored
)

// Release frees the slot and records the outcome of its request. It never waits for the cluster.
// Only the first call on a slot or any of its copies has an effect.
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
	o.limiter.cells.Put(c)
}

// Do calls work, and then releases the slot with the outcome that work returns. The context that
// work receives is canceled when ctx or the slot's context is. If work panics, the outcome is
// Dropped. Otherwise it is replaced by Ignored if the slot's context has ended, and by Dropped if
// only ctx has.
func (s Slot) Do(ctx context.Context, work func(context.Context) Outcome) {
	outcome, slotCtx := Dropped, s.Context()
	defer func() { s.Release(outcome) }()
	both, cancel := context.WithCancelCause(ctx)
	defer cancel(ErrReleased)
	defer context.AfterFunc(slotCtx, func() { cancel(context.Cause(slotCtx)) })()
	switch result := work(both); {
	case slotCtx.Err() != nil:
		outcome = Ignored
	case ctx.Err() == nil:
		outcome = result
	}
}

// Context returns a context that is canceled when this process is fenced, which means that its
// share was not renewed in time or the edge was closed. context.Cause then returns an error that
// matches [ErrLost] or [ErrClosed]. The work must stop within three quarters of the policy's
// heartbeat (750 ms by default), after which the cluster may give its capacity to other
// processes. Do not use the context after Release, which may or may not cancel it.
//
// An expired share does not cancel the context if the concurrency limiter may admit requests
// without a share, for example because of ConcurrencyOptions.LocalLimit or [FailOpen]. A slot that
// holds permits has their context; see [Permit.Context].
func (s Slot) Context() context.Context {
	if s.epoch == nil {
		return context.Background()
	}
	return s.epoch.ctx
}

// Held reports whether the slot has not been released and the cluster is certain to still count it
// against the limit. It reads the clock, so after a process pause it may return false before
// Context is canceled.
func (s Slot) Held() bool {
	return s.token != 0 && s.cell.generation.Load() == s.generation && s.epoch.isValid()
}

// Token returns the slot's fencing token; see [Permit.Token]. Several slots of one process may have
// the same token. The token is 0 for a slot that the cluster does not count: that of a request
// that only Config.Shadow admits, or that is admitted while the cluster is unreachable; see
// ConcurrencyOptions.LocalLimit. Tokens of shares are ordered only within one cluster. For a lock
// across regions use the mode [Permits], whose tokens come from the root cluster.
func (s Slot) Token() uint64 { return s.token }
