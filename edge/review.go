package edge

import (
	"math"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/deadline"
)

// A schedule determines when the loop reviews a key, which means checking whether to renew its
// lease, prefetch, or return credits. Requests never update the schedule: the loop detects activity
// from the lease's used total. All times are on the edge's clock.
type schedule struct {
	// due is the time of the key's next review, on the edge's clock. It is meaningful only while
	// the key is in Edge.due.
	due clock.Nanos
	// heapHandle is the key's position in Edge.due.
	heapHandle deadline.Handle
	// windowEndAt is the approximate end of the current window, on the edge's clock.
	windowEndAt clock.Nanos
	// renewable is true if the lease's TTL ends before its window does, so that another lease
	// request can extend the lease.
	renewable bool
	// renewAt is when to renew the lease, on the edge's clock, or never.
	renewAt clock.Nanos
	// returnAt is when, on the edge's clock, to return the excess of a grant that was too small for
	// the waiting requests. It is 0 if there is no such excess.
	returnAt clock.Nanos
	// activeAt is when the loop last noticed that the key was in use, on the edge's clock.
	activeAt clock.Nanos
	// usedSeen is the lease's used total at activeAt. A different total means that the key has been
	// used since.
	usedSeen escrow.Credits
}

// never is a time on the edge's clock that is never reached.
const never = clock.Nanos(math.MaxInt64)

// scheduleRenewal sets when k renews its lease l. A renewable lease is renewed after half of its
// lifetime. A lease whose TTL reaches the end of the window still expires early by the safety
// margin for clock error. It is renewed shortly before that, if the renewal would gain more than
// two round trips.
func (e *Edge) scheduleRenewal(k *Key, l *escrow.Lease, sent clock.Nanos, renewable bool) {
	k.renewAt = never
	until := l.Deadline()
	if until <= sent {
		return // The lease has expired or was never valid, so there is nothing to extend.
	}
	if renewable {
		k.renewAt = sent + (until-sent)/2
		return
	}
	if margin := 2*e.rtt + clock.NanosPerMilli; k.windowEndAt-until > margin {
		k.renewAt = until - margin
	}
}

// scheduleAfterResponse records any activity of k, and schedules its next review after a lease
// response.
func (e *Edge) scheduleAfterResponse(k *Key, l *escrow.Lease, now clock.Nanos) {
	if used := l.Used(); k.needsCredits || used != k.usedSeen {
		k.activeAt, k.usedSeen = now, used
	}
	e.scheduleReview(k, l, now)
}

// scheduleReview schedules the next review of k for the earliest time at which k may need to renew,
// prefetch, report or return credits. If there is no such time, it cancels the review.
func (e *Edge) scheduleReview(k *Key, l *escrow.Lease, now clock.Nanos) {
	if e.isDelegator {
		e.scheduleDelegatorReview(k, l, now)
		return
	}
	due := never
	batch := k.limiter.batch.Load()
	idleAt := k.idleAt()
	h := l.Totals()
	if idleAt > now {
		due = k.renewAt
		if k.shrinksToForecast(batch) && h.Unspent() > 0 && now < k.windowEndAt {
			due = min(due, now+max(min(k.windowEndAt-now, e.horizon(k))/reviewsPerWindow, 2*e.rtt))
		}
	}
	if k.prefetchesNextWindow() || h.Unspent() > 0 {
		due = min(due, k.windowEndAt)
	}
	if now < k.windowEndAt && (h.Unspent() > e.idleMinimum(k, now) && !(k.keepsIdleCredits(batch) && idleAt <= now) ||
		h.Differs(k.acked.In(l.Window()))) {
		if l.Taken() > h.Used {
			idleAt = max(idleAt, now+holdReviewInterval)
		}
		due = min(due, max(idleAt, k.keepSurplusUntil(l)))
	}
	if k.returnAt != 0 {
		due = min(due, k.returnAt)
	}
	if h.CanForget() || due == never {
		e.due.drop(k)
		return
	}
	e.due.set(k, max(due, now+clock.NanosPerMilli))
}

// holdReviewInterval is how often the loop reviews an idle key that has credits on hold for
// CheckAll.
const holdReviewInterval = 100 * clock.NanosPerMilli

// keepSurplusUntil returns the time, on the edge's clock, until which an idle key neither returns
// its credits nor reports its totals. It returns 0 if the cluster believes that the key has more
// than k.negligible unspent credits. Without this delay, a key that is used only occasionally would
// cost two lease requests for each admitted request.
func (k *Key) keepSurplusUntil(l *escrow.Lease) clock.Nanos {
	acked := k.acked.In(l.Window())
	if l.Totals().Granted-acked.Used-acked.Returned > k.negligible {
		return 0
	}
	return k.activeAt + (k.windowEndAt-k.activeAt)/negligibleTimeDivisor
}

// reviewsPerWindow sets how often a key is reviewed for surplus credits, if it is in use and its
// lease is sized from the forecast: after 1/reviewsPerWindow of the rest of the window, or of the
// forecast horizon if that is shorter.
const reviewsPerWindow = 4

// prefetchesNextWindow reports whether k requests credits as soon as the next window begins. It
// does so if it serves TryAllow, has no Batch, and was used in the current window. Callers of Allow
// and Check can wait, so they trigger the lease request themselves.
func (k *Key) prefetchesNextWindow() bool {
	return k.nonBlocking.Load() && k.limiter.batch.Load() == nil && k.activeAt >= k.windowEndAt-k.windowLen
}

// review handles a key whose review is due. Depending on the key's state, it requests credits of
// the next window, renews the lease, returns unused credits, reports the totals, or only schedules
// the next review.
func (e *Edge) review(k *Key, now clock.Nanos) {
	l := k.lease.Load()
	if l == nil || !k.isAtRest() {
		return // If the key is queued or in flight, its response schedules the next review.
	}
	if e.isDelegator {
		e.reviewDelegatorKey(k, l)
		return
	}
	e.tally(k)
	if used := l.Used(); used != k.usedSeen || k.missed.Load() > 0 || k.deniedFromCache.Load() {
		k.usedSeen, k.activeAt = used, now
		k.deniedFromCache.Store(false)
	}
	idle := now >= k.idleAt()
	batch := k.limiter.batch.Load()
	switch {
	case now >= k.windowEndAt && !k.prefetchesNextWindow():
		// The window has ended, so the credits can no longer be spent. The key keeps its totals
		// until the cluster confirms that the window is over.
		return
	case now >= k.windowEndAt, now >= k.renewAt && !idle:
		e.queueReport(k, false)
		return
	case idle && now < k.keepSurplusUntil(l):
		e.scheduleReview(k, l, now)
		return
	case idle:
		if extra := l.Left() - e.idleMinimum(k, now); !k.keepsIdleCredits(batch) && extra > 0 {
			e.returnSurplus(k, l, extra, now)
			return
		}
		if l.Holding().HasUnreported(k.acked) {
			e.queueReport(k, !k.keepsIdleCredits(batch))
			return
		}
		e.scheduleReview(k, l, now) // The key may still hold its idle minimum, which needs another review.
		return
	}
	if extra := e.surplus(k, l, now); extra > 0 {
		e.returnSurplus(k, l, extra, now)
		return
	}
	e.scheduleReview(k, l, now)
}

// surplus returns how many credits an active key should return. Normally these are the credits that
// it is unlikely to spend, provided that they exceed a quarter of what it holds; a key that holds
// whole batches returns none. When returnAt is due after a partial grant, they are all credits
// above targetStock or, with a Batch, above Batch.maxHeld.
func (e *Edge) surplus(k *Key, l *escrow.Lease, now clock.Nanos) escrow.Credits {
	e.updateForecast(k, now)
	left, batch := l.Left(), e.batchFor(k, now)
	if k.returnAt != 0 && now >= k.returnAt {
		keep := e.targetStock(k, now)
		if batch != nil {
			keep = batch.maxHeld()
		}
		if left <= keep || e.repliedRecently(now) {
			k.returnAt = 0
		}
		return max(0, left-keep)
	}
	keep := max(k.forecast.MaxStock(k.keepFactor(batch), k.windowLeft(now), e.horizon(k)), e.idleMinimum(k, now), k.negligible)
	if !k.shrinksToForecast(batch) || left-keep <= left/4 {
		return 0
	}
	return left - keep
}

// recentReplyAge is how long after a response the edge assumes that the cluster is still reachable.
const recentReplyAge = clock.Nanos(time.Second)

// repliedRecently reports whether the latest exchange succeeded less than recentReplyAge ago.
// returnSurplus returns credits only in that case. The edge cannot spend returned credits even if
// the report never arrives, so during an outage it is better to keep them.
func (e *Edge) repliedRecently(now clock.Nanos) bool {
	return e.consecutiveFailures == 0 && now-e.lastReplyAt < recentReplyAge
}

// returnSurplus returns n credits of k to the cluster. If the cluster has not responded recently,
// it postpones the return until the next successful exchange.
func (e *Edge) returnSurplus(k *Key, l *escrow.Lease, n escrow.Credits, now clock.Nanos) {
	if !e.repliedRecently(now) {
		e.postponed = append(e.postponed, k)
		e.forceExchange = true // Send an exchange to find out whether the cluster is reachable.
		return
	}
	l.Return(n)
	e.queueReport(k, true)
}

// resumePostponed schedules an immediate review of the keys whose return of credits was postponed.
func (e *Edge) resumePostponed(now clock.Nanos) {
	for _, k := range e.postponed {
		if k.isAtRest() {
			e.due.set(k, now)
		}
	}
	e.postponed = nil
}

// isAtRest reports whether k has totals to keep, and is neither queued for an exchange nor part of
// one. A key that only piggybacks is at rest.
func (k *Key) isAtRest() bool {
	s := k.state.Load()
	return s == stateHeld || s == statePiggyback
}

// queueReport queues k for an exchange although no caller needs credits, in order to report its
// totals or renew its lease. If noPrefetch is true, the lease request does not prefetch credits.
func (e *Edge) queueReport(k *Key, noPrefetch bool) {
	k.mustReport, k.noPrefetch = true, noPrefetch
	if k.state.CompareAndSwap(stateHeld, stateQueued) {
		e.pending = append(e.pending, k)
	} else {
		// A piggybacking key is already in a queue, and drainQueue moves it to e.pending.
		k.state.CompareAndSwap(statePiggyback, stateQueued)
	}
}

// gatherKeys runs the reviews that are due, and collects the keys for the next exchange in
// e.pending.
func (e *Edge) gatherKeys(now clock.Nanos) {
	for k := e.due.popDue(now); k != nil; k = e.due.popDue(now) {
		e.review(k, now)
	}
	e.probeStaleKeys(now)
	e.drainQueue()
}

// idleFor returns how long the loop can sleep before its next scheduled task, if no request
// arrives.
func (e *Edge) idleFor(now clock.Nanos) time.Duration {
	if until := e.replacedUntil.Load(); until != 0 {
		return time.Duration(max(0, clock.Nanos(until)-now))
	}
	idle := min(clock.Nanos(time.Hour), e.untilKeepAlive(now))
	if e.due.Len() > 0 {
		at, _ := e.due.Peek()
		idle = min(idle, at-now)
	}
	if len(e.parentRetries.keys) > 0 {
		idle = min(idle, e.parentRetries.retryAt-now)
	}
	if e.flush.keys > 0 {
		idle = min(idle, e.flush.flushAt-now)
	}
	return time.Duration(max(0, idle))
}

// A dueHeap holds keys by the time of their next review. Each response postpones the review of a
// busy key, so the heap is updated lazily: a key's deadline in the heap may be before Key.due.
type dueHeap struct {
	deadline.Heap[clock.Nanos, *Key]
}

// set schedules the review of k.
func (h *dueHeap) set(k *Key, due clock.Nanos) {
	k.due = due
	h.Advance(&k.heapHandle, due, k)
}

// drop cancels the review of k, if it has one.
func (h *dueHeap) drop(k *Key) { h.Remove(&k.heapHandle) }

// popDue removes and returns a key whose review is due by now. It returns nil if there is none.
func (h *dueHeap) popDue(now clock.Nanos) *Key {
	for h.Due(now) {
		at, k := h.Peek()
		if at == k.due {
			h.Pop()
			return k
		}
		h.Set(&k.heapHandle, k.due, k)
	}
	return nil
}
