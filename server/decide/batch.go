package decide

import (
	"cmp"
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
	// Await is set by Cluster.ExecuteOnce at an edge, if the node has not sent the outcome yet. It returns that outcome.
	Await func() (Result, error)

	q   *request
	key cacheKey
	// keepsAttempt is true if Complete continues from the outcome of Cluster.ExecuteOnce, instead of sending the item again.
	keepsAttempt bool
	// awaitsDelay is true if the item is admitted, and is pending only until its turn in a leaky bucket.
	awaitsDelay bool
}

// partlyPaid has the results of Decider.spendCreditsOfEnforced.
type partlyPaid struct {
	paid   Result
	unpaid []group
}

// AnswerLocally takes an item through the stages that need no other node: validation, the node's credits and the cache of denials. It
// reports whether the item has its final outcome. Otherwise the item must be passed to Attempt. begin is when the batch has arrived.
func (d *Decider) AnswerLocally(ctx context.Context, begin time.Time, x *Item) bool {
	if x.Err == nil {
		x.q, x.Err = d.accept(&x.Request)
	}
	if x.Err == nil {
		x.Err = cmp.Or(x.q.checkUndoable(), x.q.planWait(ctx, begin))
	}
	if x.Err != nil {
		return true
	}
	x.q.arrivedAt = begin
	x.Request = x.q.Request // Cluster.ExecuteOnce needs the patterns of long keys, and the terms of the wait.
	if x.q.some(x.q.isIncurred) {
		return false
	}
	if decisions := d.spendCredits(x.q); decisions != nil {
		x.Result = Result{Decisions: decisions, IsLocal: true}
	} else if paid, groups := d.spendCreditsOfEnforced(x.q); groups != nil {
		x.q.partlyPaid = &partlyPaid{paid, groups}
		return false
	} else {
		x.key = d.cacheKeyOf(x.q)
		denial, isCached := d.repeatDenial(x.Context, x.q, x.key)
		if !isCached {
			return false
		}
		x.Result = denial
	}
	d.finishItem(ctx, x, time.Since(begin))
	return true
}

// Attempt gives the items of a batch that AnswerLocally has left open the outcome of one attempt in this cluster's log. The attempts
// share a log entry if they can. An item that needs more than that is left pending for Complete.
func (d *Decider) Attempt(ctx context.Context, begin time.Time, items []*Item) {
	toSend := make([]*Item, 0, len(items))
	for _, x := range items {
		beginsHere := d.isAtEdge() || x.q.beginsInOwnLog()
		x.IsPending = !beginsHere || x.q.some(x.q.isIncurred) || x.q.partlyPaid != nil
		if !x.IsPending {
			toSend = append(toSend, x)
		}
	}
	if len(toSend) == 0 {
		return
	}
	d.cluster.ExecuteOnce(ctx, toSend)
	took := time.Since(begin)
	for _, x := range toSend {
		if x.Err == nil && x.Await == nil {
			d.learn(x.q, x.key, &x.Result)
		}
		// An edge has already retried the item for as long as that may help.
		x.keepsAttempt = d.isAtEdge() || !x.needsRetry() || ctx.Err() != nil
		x.IsPending = d.needsMore(ctx, x)
		if !x.IsPending {
			d.finishItem(ctx, x, took)
		}
	}
}

// finishItem records an item that has been decided or has failed after the time took. It leaves the item pending if its response must
// be held until its turn.
func (d *Decider) finishItem(ctx context.Context, x *Item, took time.Duration) {
	if !x.Result.Turn.IsQueued {
		d.countInRegion(x.q, x.Err)
	}
	if x.Err != nil || d.isAtEdge() {
		return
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

// needsMore reports whether the outcome of an item's first attempt may still change.
func (d *Decider) needsMore(ctx context.Context, x *Item) bool {
	if x.Err == nil {
		return x.Result.Wait != nil || x.Await != nil
	}
	if x.FailMode != ReturnError {
		return true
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
	return (x.Err == nil && !x.awaitsDelay && x.Await == nil) || needsRoot
}

// Complete takes a pending item through the rest of the stages of Decide, and stores its final
// outcome in it.
func (d *Decider) Complete(ctx context.Context, begin time.Time, x *Item) {
	if x.awaitsDelay {
		x.Err, x.IsPending = x.q.finishWait(ctx, &x.Result), false
		return
	}
	if x.Await != nil {
		x.Result, x.Err = x.Await()
		x.Await = nil
	}
	if !x.HasHadNoEffect() || x.Result.Wait != nil {
		x.q.Once.IsRetry = true
	}
	if x.keepsAttempt {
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
