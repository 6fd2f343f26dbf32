package edge

import (
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A Batch makes a limiter ask for credits in batches of a fixed or learned size, as
// two-tier and federated limits of the ThrottleKit contract do. Then it is
// known how many credits an edge holds at most, and Decision.Held counts down
// from Size as the replies of the contract do. Without a Batch a limiter
// follows demand, see size.go.
type Batch struct {
	// Size is how many credits are asked for when those in hand are too few, in
	// [1, escrow.MaxCredits]. For a request that needs more, more are asked for.
	// When little of the budget is left, fewer may be granted.
	Size int64
	// LowWater: with so many credits left, or fewer, Size more are asked for in
	// advance. It is in [0, escrow.MaxCredits]. With 0 credits are asked for only
	// when a request needs them.
	LowWater int64
	// ReturnIdle is how long a key must be unused before its credits are returned,
	// at least 10 ms. They are returned at most twice as long after its last use.
	// With 0 they are kept until their window ends.
	ReturnIdle time.Duration
	// EOQ, if it is not zero, makes each key learn a size of its own, from 1 to 1,000,000. It begins
	// with Size.
	EOQ EOQ

	shrinkWhenScarce bool // set through hooks.ShrinkWhenScarce
	fromPolicy       bool // by the policy, not by SetBatch
}

// maxReturnIdle is as long as the longest window.
const maxReturnIdle = time.Duration(escrow.MaxPeriod) * time.Millisecond

// minReturnIdle bounds how often an idle key is looked at.
const minReturnIdle = 10 * time.Millisecond

// Validate reports the first field that is out of range.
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

// SetBatch makes the limiter ask in batches. For keys in use that begins with
// their next ask. It fails if a field is out of range. Without SetBatch a limiter asks in batches only
// if its policy has a twoTier.sizing that learns.
func (l *Limiter) SetBatch(b Batch) error {
	if err := b.Validate(); err != nil {
		return fmt.Errorf("policy %q: %w", abbreviate(l.policy), err)
	}
	l.batch.Store(&b)
	if b.keepsIdleCredits() && !l.edge.needsKeepAlive.Swap(true) {
		l.edge.queue.signal() // so that the loop plans for it
	}
	return nil
}

// target returns how many credits a key should hold after the next answer. That
// is held if it needs no more. low says that its credits have fallen to the
// low-water mark.
func (b *Batch) target(need, held escrow.Credits, low bool) escrow.Credits {
	size := escrow.Credits(b.Size)
	switch {
	case need > held:
		return held + max(size, need)
	case low:
		return held + size
	}
	return held
}

// lowWater returns the low-water mark of a key. elsewhere is how many credits
// can still be granted.
func (b *Batch) lowWater(grantable escrow.Credits) int64 {
	if b.LowWater == 0 || grantable <= 0 {
		return -1
	}
	return b.LowWater
}

// maxHeld returns how many credits a key holds at most, unless a request needed
// more.
func (b *Batch) maxHeld() escrow.Credits { return escrow.Credits(b.Size + b.LowWater) }

// keepsIdleCredits reports whether credits stay with an idle key.
func (b *Batch) keepsIdleCredits() bool { return b != nil && b.ReturnIdle == 0 }

// keepAlive is the longest silence of an edge whose idle keys keep their
// credits. Its session must not end, since nobody could use the credits then.
// By default a cluster ends sessions that were silent for twenty minutes.
const keepAlive = clock.Nanos(2 * time.Minute)

// untilKeepAlive returns how long the edge may still be silent, without a bound if its
// session may end.
func (e *Edge) untilKeepAlive(now clock.Nanos) clock.Nanos {
	if !e.needsKeepAlive.Load() || e.holder.Session == 0 {
		return never
	}
	return max(0, e.lastReplyAt+keepAlive-now)
}

// idleAfter is how long a key of the limiter is unused before it counts as idle.
func (l *Limiter) idleAfter() clock.Nanos {
	if b := l.batch.Load(); b != nil && b.ReturnIdle > 0 {
		return clock.Nanos(max(b.ReturnIdle, minReturnIdle))
	}
	return clock.Nanos(l.edge.cfg.IdleAfter)
}

// currentCredits returns how many credits of a lease, with the totals h, count in the current
// window of the cluster. That is 0 if the lease seems to be of an earlier window. NB:
// take it from the same h as the ask, since requests spend credits meanwhile.
func (k *Key) currentCredits(l *escrow.Lease, h escrow.Allotment, now clock.Nanos) escrow.Credits {
	if l == nil || now >= k.windowEndAt || l.Expired(now) && !k.renewable {
		return 0
	}
	return h.Unspent()
}
