package edge

import (
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A Batch makes a limiter request credits in batches of a fixed or learned size, as the two-tier
// and federated limits of the ThrottleKit contract do. This bounds the number of credits that an
// edge holds, and Decision.Held counts down from Size as in the contract's replies. Without a
// Batch, a limiter sizes its leases from a forecast of its demand.
type Batch struct {
	// Size is the number of credits that a key requests when it has too few, in [1,
	// escrow.MaxCredits]. If a request needs more than Size, the key requests that many instead.
	// The cluster may grant fewer when little of the budget is left.
	Size int64
	// LowWater makes a key prefetch another Size credits as soon as it has LowWater credits or
	// fewer. It is in [0, escrow.MaxCredits]. If it is 0, credits are requested only when a request
	// needs them.
	LowWater int64
	// ReturnIdle is how long a key must be unused before its credits are returned. Positive values
	// below 10 ms count as 10 ms. While the cluster is reachable, the credits are returned within
	// about twice ReturnIdle of the key's last use, except that a key that serves TryAllow may keep
	// one. If ReturnIdle is 0, the key keeps its credits until their window ends.
	ReturnIdle time.Duration
	// EOQ, if it is not zero, makes each key learn its own batch size between 1 and 1,000,000,
	// starting from Size.
	EOQ EOQ

	// shrinkWhenScarce lets a key hold fewer than Size credits if it is unlikely to spend them. It
	// applies if the budget is leased through a region, or if credits are scarce and other edges
	// share the budget. It is set through hooks.ShrinkWhenScarce.
	shrinkWhenScarce bool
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
// out of range.
//
// Without SetBatch, a limiter uses batches only if its policy has a twoTier.sizing that learns the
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

// target returns how many credits a key should hold after the next response. need is the number of
// credits that its callers need, and held is the number that it has now. low is true if the key has
// reached its low-water mark. The result is held if the key needs no more.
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

// lowWater returns the low-water mark for a key, or -1 if the key should not prefetch. grantable is
// the number of credits that the cluster can still grant.
func (b *Batch) lowWater(grantable escrow.Credits) int64 {
	if b.LowWater == 0 || grantable <= 0 {
		return -1
	}
	return b.LowWater
}

// maxHeld returns Size plus LowWater, which is the most credits that a key normally holds once its
// waiting requests have been served.
func (b *Batch) maxHeld() escrow.Credits { return escrow.Credits(b.Size + b.LowWater) }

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

// currentCredits returns how many unspent credits of lease l belong to the cluster's current
// window. It returns 0 if the lease appears to be for an earlier window. h must be the same
// snapshot of l's totals that the lease request is built from, because callers spend credits
// concurrently.
func (k *Key) currentCredits(l *escrow.Lease, h escrow.Allotment, now clock.Nanos) escrow.Credits {
	if l == nil || now >= k.windowEndAt || l.Expired(now) && !k.renewable {
		return 0
	}
	return h.Unspent()
}
