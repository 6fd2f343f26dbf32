package edge

import (
	"math"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/deadline"
)

// A schedule says when the loop looks at a key without a request for it.
// Requests do not change it: the lease shows whether the key was used.
type schedule struct {
	due         clock.Nanos     // when to review it
	heapHandle  deadline.Handle // the position in Edge.due
	windowEndAt clock.Nanos     // when the window ends, about
	renewable   bool            // the lease ends long before the window and can be renewed
	renewAt     clock.Nanos     // when to ask for more time
	returnAt    clock.Nanos     // when to give back what a short grant brought; 0 for never
	activeAt    clock.Nanos     // when use was last seen
	usedSeen    escrow.Credits
}

const never = clock.Nanos(math.MaxInt64)

// scheduleRenewal decides when to renew a lease. A ttl that ends before the window is
// renewed after half of its time. One that reaches to the end of the window is
// renewed shortly before the margin, if that gains anything.
func (e *Edge) scheduleRenewal(k *Key, l *escrow.Lease, sent clock.Nanos, renewable bool) {
	k.renewAt = never
	until := l.Deadline()
	if until <= sent {
		return // it holds nothing for which more time would be of use
	}
	if renewable {
		k.renewAt = sent + (until-sent)/2
		return
	}
	if margin := 2*e.rtt + clock.NanosPerMilli; k.windowEndAt-until > margin {
		k.renewAt = until - margin
	}
}

// scheduleAfterResponse sets the next review of a key after an answer.
func (e *Edge) scheduleAfterResponse(k *Key, l *escrow.Lease, now clock.Nanos) {
	if used := l.Used(); k.needsCredits || used != k.usedSeen {
		k.activeAt, k.usedSeen = now, used
	}
	e.scheduleReview(k, l, now)
}

// scheduleReview sets the time of the next review, if there is to be one.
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
	if now < k.windowEndAt && (h.Unspent() > e.idleMinimum(k, now) && !(k.keepsIdleCredits(batch) && idleAt <= now) || h.Differs(k.acked.In(l.Window()))) {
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

// holdReviewInterval is how often an idle key is looked at whose credits are on hold.
const holdReviewInterval = 100 * clock.NanosPerMilli

// keepSurplusUntil returns when anybody may miss what an idle key holds. Until then it returns and tells nothing. That is
// later than now only if all that the cluster believes to be out at the key is a trifle. Otherwise a key that is
// used now and then would cost two asks for each request.
func (k *Key) keepSurplusUntil(l *escrow.Lease) clock.Nanos {
	told := k.acked.In(l.Window())
	if l.Totals().Granted-told.Used-told.Returned > k.negligible {
		return 0
	}
	return k.activeAt + (k.windowEndAt-k.activeAt)/negligibleTimeDivisor
}

// reviewsPerWindow is how often a key with credits is looked at until the window ends, about.
const reviewsPerWindow = 4

// prefetchesNextWindow reports whether a key asks for credits of the next window as soon as that begins: if
// requests that never wait used the present one. The others bring the question themselves.
func (k *Key) prefetchesNextWindow() bool {
	return k.nonBlocking.Load() && k.limiter.batch.Load() == nil && k.activeAt >= k.windowEndAt-k.windowLen
}

// review looks at a key whose review is due. It asks for credits of the next
// window, renews the lease, or returns credits that are not used.
func (e *Edge) review(k *Key, now clock.Nanos) {
	l := k.lease.Load()
	if l == nil || !k.isAtRest() {
		return // its answer will enter it again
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
		// Its credits cannot be spent any more. Its totals are kept until the cluster
		// says that the window is over.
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
		e.scheduleReview(k, l, now) // it may hold a reserve
		return
	}
	if extra := e.surplus(k, l, now); extra > 0 {
		e.returnSurplus(k, l, extra, now)
		return
	}
	e.scheduleReview(k, l, now)
}

// surplus returns how many credits a key should return: those that will hardly be used, if that is
// more than a quarter of all. Soon after a grant that was smaller than its need, it is all above its
// stock.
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

// recentReplyAge is how long after an answer the coordinator counts as present.
const recentReplyAge = clock.Nanos(time.Second)

// repliedRecently reports whether the coordinator answered lately. Credits that are
// returned are lost to this edge, even if the report does not arrive. So they
// are kept while the coordinator is away.
func (e *Edge) repliedRecently(now clock.Nanos) bool {
	return e.consecutiveFailures == 0 && now-e.lastReplyAt < recentReplyAge
}

// returnSurplus returns n credits of a key. If the coordinator is away it postpones that
// until the next answer.
func (e *Edge) returnSurplus(k *Key, l *escrow.Lease, n escrow.Credits, now clock.Nanos) {
	if !e.repliedRecently(now) {
		e.postponed = append(e.postponed, k)
		e.forceExchange = true // to find out whether it answers
		return
	}
	l.Return(n)
	e.queueReport(k, true)
}

// resumePostponed reviews the keys that were postponed.
func (e *Edge) resumePostponed(now clock.Nanos) {
	for _, k := range e.postponed {
		if k.isAtRest() {
			e.due.set(k, now)
		}
	}
	e.postponed = nil
}

// isAtRest reports whether no exchange is under way about a key, and none is called for.
func (k *Key) isAtRest() bool {
	s := k.state.Load()
	return s == stateHeld || s == statePiggyback
}

// queueReport queues a key although no request needs credits. With retire it asks
// for none.
func (e *Edge) queueReport(k *Key, noPrefetch bool) {
	k.mustReport, k.noPrefetch = true, noPrefetch
	if k.state.CompareAndSwap(stateHeld, stateQueued) {
		e.pending = append(e.pending, k)
	} else {
		k.state.CompareAndSwap(statePiggyback, stateQueued) // collect finds it
	}
}

// gatherKeys collects the keys for the next exchange.
func (e *Edge) gatherKeys(now clock.Nanos) {
	for k := e.due.popDue(now); k != nil; k = e.due.popDue(now) {
		e.review(k, now)
	}
	e.probeStaleKeys(now)
	e.drainQueue()
}

// idleFor returns how long the loop can wait if no request comes.
func (e *Edge) idleFor(now clock.Nanos) time.Duration {
	if until := e.replacedUntil.Load(); until != 0 {
		return time.Duration(max(0, clock.Nanos(until)-now))
	}
	idle := min(clock.Nanos(time.Hour), e.untilKeepAlive(now))
	if e.due.Len() > 0 {
		at, _ := e.due.Peek()
		idle = min(idle, at-now)
	}
	if len(e.parked.keys) > 0 {
		idle = min(idle, e.parked.until-now)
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
