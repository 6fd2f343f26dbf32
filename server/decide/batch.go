package decide

import (
	"context"
	"errors"
	"time"

	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport"
)

// An Item is one request of a batch, with its outcome so far. Its Once must name the batch, and its
// Mode must be fsm.ModeAll.
type Item struct {
	Request
	// Context is the context of the batch with the item's own span.
	Context context.Context

	// The outcome is either Result or Err. It is final unless IsPending is true.
	Result    Result
	Err       error
	IsPending bool

	q   *request
	key cacheKey
	// wasSent is true if the outcome is that of an attempt in this cluster's log.
	wasSent bool
	// awaitsDelay is true if the item is admitted, and is pending only until its turn in a leaky bucket.
	awaitsDelay bool
}

// Attempt gives each item that has no error yet the outcome that the cache of denials or one
// attempt in this cluster's log provides. The attempts share a log entry if they can. An item that
// needs more than that is left pending for Complete. begin is when the batch has arrived.
func (d *Decider) Attempt(ctx context.Context, begin time.Time, items []*Item) {
	toSend := make([]*Item, 0, len(items))
	for _, x := range items {
		if x.Err == nil {
			x.q, x.Err = d.accept(&x.Request)
		}
		if x.Err == nil {
			x.Err = x.q.planWait(ctx, begin)
		}
		if x.Err != nil {
			continue
		}
		x.Request = x.q.Request // Node.ExecuteOnce needs the patterns of long keys, and the terms of the wait.
		if !x.q.beginsInOwnLog() || x.q.some(x.q.isIncurred) {
			x.IsPending = true
			continue
		}
		x.key = d.cacheKeyOf(x.q)
		denial, isCached := d.repeatDenial(x.Context, x.q, x.key)
		x.Result, x.wasSent = denial, !isCached
		if x.wasSent {
			toSend = append(toSend, x)
		}
	}
	if len(toSend) > 0 {
		d.node.ExecuteOnce(ctx, toSend)
	}
	for _, x := range toSend {
		if x.Err == nil {
			d.learn(x.q, x.key, &x.Result)
		}
		x.IsPending = d.needsMore(ctx, x)
	}
	took := time.Since(begin)
	for _, x := range items {
		if isDecided := !x.IsPending && !x.Result.Turn.IsQueued; isDecided && x.q != nil {
			d.countInRegion(x.q, x.Err)
		}
		if x.Err != nil || x.IsPending {
			continue
		}
		if !x.q.isKnown {
			d.resolve(x.q)
		}
		d.record(x.Context, x.q, &x.Result, took)
		x.awaitsDelay = x.q.longestDelay(&x.Result) > 0
		x.IsPending = x.awaitsDelay
		if !x.awaitsDelay {
			x.Err = x.q.finishWait(ctx, &x.Result)
		}
	}
}

// needsMore reports whether the outcome of an item's first attempt may still change.
func (d *Decider) needsMore(ctx context.Context, x *Item) bool {
	if x.Err == nil {
		return x.Result.Wait != nil
	}
	goesOn := x.needsRetry() || d.continuesAtParent(x.q, x.Err)
	if goesOn && ctx.Err() == nil {
		return true
	}
	return x.q.some(x.q.mayCause(x.Err))
}

// needsRetry reports whether the item's first attempt has brought no answer from the log.
func (x *Item) needsRetry() bool {
	return errors.Is(x.Err, transport.ErrOutcomeUnknown) || errors.Is(x.Err, transport.ErrNotLeader)
}

// HasHadNoEffect reports whether it is certain that Attempt has not charged a pending item.
func (x *Item) HasHadNoEffect() bool {
	needsRoot := errors.Is(x.Err, fsm.ErrForward) || errors.Is(x.Err, region.ErrParentUnreachable)
	return (x.Err == nil && !x.awaitsDelay) || needsRoot
}

// Complete takes a pending item through the rest of the stages of Decide, and stores its final
// outcome in it.
func (d *Decider) Complete(ctx context.Context, begin time.Time, x *Item) {
	if x.awaitsDelay {
		x.Err, x.IsPending = x.q.finishWait(ctx, &x.Result), false
		return
	}
	if !x.HasHadNoEffect() || x.Result.Wait != nil {
		x.q.Once.IsRetry = true
	}
	if x.wasSent && !x.needsRetry() {
		x.q.firstAttempt = x
	}
	x.Result, x.Err = d.complete(ctx, x.q, begin)
	x.IsPending = false
}

// MayBeRepeated reports whether the item's caller may repeat its result from a cache of its own, if
// that is a denial.
func (x *Item) MayBeRepeated() bool {
	isFinal := x.Err == nil && x.Result.Wait == nil
	if isFinal && (x.q.Lead > 0 || x.q.Queueing != nil) { // A caller with a later deadline might be admitted.
		return false
	}
	return isFinal && x.q.isCacheable() && !x.q.countsTowardsBlock(x.Result.Decisions)
}
