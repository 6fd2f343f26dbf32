package edge

import (
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A Batch makes a limiter request credits in batches of a fixed or learned size, as nodes do under a
// policy with leasing.batch. A key requests its first batch after its first request, however small the
// budget is and however slow the key is, so a crash can cost any customer a batch. The cluster recalls a
// batch like any other lease. Without a Batch, a key must earn its leases, and sizes them from a forecast
// of its demand.
//
// Under a strategy without fixed windows, such as gcra, a key gets a batch only while more than 128 of its
// typical requests are left, and an idle key returns its credits after at most 1.25 s, whatever ReturnIdle
// says.
type Batch struct {
	// Size is the number of credits that a key requests at a time, in [1, escrow.MaxCredits]. The
	// cluster may grant fewer when little of the budget is left. Requests that cost more than Size are
	// strict checks.
	Size int64
	// LowWater makes a key request another Size credits as soon as it has LowWater credits or fewer. It
	// is in [0, escrow.MaxCredits].
	LowWater int64
	// ReturnIdle is how long a key must be unused before its credits are returned. Positive values
	// below 10 ms count as 10 ms. While the cluster is reachable, the credits are returned within
	// about twice ReturnIdle of the key's last use, except that a key that serves TryAllow may keep
	// enough for one request. If ReturnIdle is 0, the key keeps its credits until their window ends.
	ReturnIdle time.Duration
	// EOQ, if it is not zero, makes each key learn its own batch size between 1 and 1,000,000,
	// starting from Size.
	EOQ EOQ

	// fromPolicy is true if the cluster sent this Batch as part of the policy, and false if it came
	// from SetBatch.
	fromPolicy bool
}

// maxReturnIdle is the upper bound of Batch.ReturnIdle. It equals the longest possible window.
const maxReturnIdle = time.Duration(escrow.MaxPeriod) * time.Millisecond

// minReturnIdle is the shortest effective Batch.ReturnIdle. It bounds how often the loop reviews a
// key.
const minReturnIdle = 10 * time.Millisecond

// Validate returns an error for the first field that is out of range.
func (b Batch) Validate() error {
	switch {
	case b.Size < 1 || b.Size > int64(escrow.MaxCredits):
		return fmt.Errorf("batch size: got %d, want 1 to %d: %w", b.Size, escrow.MaxCredits, ErrInvalid)
	case b.LowWater < 0 || b.LowWater > int64(escrow.MaxCredits):
		return fmt.Errorf("low water: got %d, want 0 to %d: %w", b.LowWater, escrow.MaxCredits, ErrInvalid)
	case b.ReturnIdle < 0 || b.ReturnIdle > maxReturnIdle:
		return fmt.Errorf("return idle: got %v, want 0 to %v: %w", b.ReturnIdle, maxReturnIdle, ErrInvalid)
	}
	return b.EOQ.validate()
}

// SetBatch makes the limiter request credits in batches. Keys that are already in use switch with
// their next lease request. SetBatch returns an error that wraps [ErrInvalid] if a field of b is
// out of range. A batch cannot override the policy: if that is not leased, such as a calendar quota
// without a leasing block, every request remains a strict check.
//
// Without SetBatch, a limiter uses batches only if its policy has a leasing.sizing that learns the
// batch size.
func (l *Limiter) SetBatch(b Batch) error {
	if err := b.Validate(); err != nil {
		return fmt.Errorf("policy %q: %w", abbreviate(l.policy), err)
	}
	l.batch.Store(&b)
	if b.keepsIdleCredits() && !l.edge.needsKeepAlive.Swap(true) {
		l.edge.queue.signal() // Wake the loop, so that it schedules keep-alive exchanges.
	}
	return nil
}

// keepsIdleCredits reports whether an idle key keeps its credits until the window ends. It returns
// false if b is nil.
func (b *Batch) keepsIdleCredits() bool { return b != nil && b.ReturnIdle == 0 }

// keepAliveInterval is the longest time between two exchanges of an edge whose idle keys keep their
// credits. If the session expired, neither this edge nor any other could use those credits. By
// default a cluster expires a session after twenty minutes without an exchange.
const keepAliveInterval = clock.Nanos(2 * time.Minute)

// untilKeepAlive returns the time until the edge must send an exchange to keep its session alive.
// It returns the constant never if the edge has no session, or if none of its limiters has ever
// been set to keep idle credits.
func (e *Edge) untilKeepAlive(now clock.Nanos) clock.Nanos {
	if !e.needsKeepAlive.Load() || e.holder.Session == 0 {
		return never
	}
	return max(0, e.lastReplyAt+keepAliveInterval-now)
}

// idleAfter returns how long a key of the limiter must be unused to count as idle.
func (l *Limiter) idleAfter() clock.Nanos {
	if b := l.batch.Load(); b != nil && b.ReturnIdle > 0 {
		return clock.Nanos(max(b.ReturnIdle, minReturnIdle))
	}
	return clock.Nanos(l.edge.cfg.IdleAfter)
}
