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
	// reportWithin is how soon the cluster wants to learn of a spent credit, or 0 if the lease belongs to a
	// fixed window. reportBy is that long after the loop last looked for such credits.
	reportWithin, reportBy clock.Nanos
	// usedSeen is the lease's used total at Key.activeAt. A different total means that the key has been
	// used since.
	usedSeen escrow.Credits
}

// never is a time on the edge's clock that is never reached.
const never = clock.Nanos(math.MaxInt64)

// scheduleRenewal sets when k renews its lease l. A renewable lease is renewed after half of its
// lifetime. A lease whose TTL reaches the end of the window still expires early by the safety
// margin for clock error. It is renewed shortly before that, if the renewal would gain more than
// two round trips.
func (e *Edge) scheduleRenewal(k *Key, l *escrow.Lease, sent clock.Nanos) {
	k.renewAt = never
	until := l.Deadline()
	if until <= sent {
		return // The lease has expired or was never valid, so there is nothing to extend.
	}
	if k.renewable {
		k.renewAt = sent + (until-sent)/2
		return
	}
	if margin := 2*e.rtt + clock.NanosPerMilli; k.windowEndAt-until > margin {
		k.renewAt = until - margin
	}
}

// noteActivity sets k.activeAt to now if the key has been used since the previous call.
func (k *Key) noteActivity(now clock.Nanos) {
	if used := k.lease.Load().Totals().Used; used != k.usedSeen || k.missed.Load() > 0 {
		k.usedSeen, k.activeAt = used, now
	}
}

// isIdle reports whether k has been unused for so long that it should hold no credits.
func (k *Key) isIdle(now clock.Nanos) bool {
	return k.activeAt == 0 || now >= k.activeAt+k.idleAfter()
}

// prefetchesWhileIdle reports whether k requests credits of the next window even if it is idle. A key that
// serves TryAllow does so if it was used in the window that ends.
func (k *Key) prefetchesWhileIdle() bool {
	return k.nonBlocking.Load() && !k.hasBatch() && !k.refills
}

// hasBatch reports whether the application or the policy has set the size of the key's leases.
func (k *Key) hasBatch() bool { return k.limiter.batch.Load() != nil }

// isBackingOff reports whether the key must not request credits at now, on the edge's clock.
func (k *Key) isBackingOff(now clock.Nanos) bool { return int64(now) < k.leaseAfter.Load() }

// hasUnsettledCredits reports whether the key's lease l has unspent credits, or totals that the cluster has not acknowledged.
func (k *Key) hasUnsettledCredits(l *escrow.Lease) bool {
	return l.Left() > 0 || l.Holding().HasUnreported(k.acked)
}

// idleSurplus returns how many credits of its lease l the key returns when it becomes idle. A key that
// serves TryAllow keeps enough for one request, unless the cluster would charge them.
func (k *Key) idleSurplus(l *escrow.Lease) escrow.Credits {
	switch {
	case k.reportWithin > 0:
	case k.limiter.batch.Load().keepsIdleCredits():
		return 0
	case k.nonBlocking.Load():
		return l.Left() - k.typicalCost()
	}
	return l.Left()
}

// scheduleReview schedules the next review of k for the earliest time at which k may need to renew,
// prefetch, report or return credits. If there is no such time, it cancels the review.
func (e *Edge) scheduleReview(k *Key, l *escrow.Lease, now clock.Nanos) {
	due := never
	if !k.isIdle(now) {
		due = min(k.renewAt, k.windowEndAt, k.activeAt+k.idleAfter())
	} else if k.hasUnsettledCredits(l) || k.prefetchesWhileIdle() {
		// Requests do not update the schedule, so look again whether the key has been used.
		due = min(k.windowEndAt, now+k.idleAfter())
	}
	if k.isPending(l) {
		due = min(due, e.nextReportAt(k))
	}
	if due == never || now >= k.windowEndAt || l.Totals().CanForget() {
		e.due.drop(k)
		return
	}
	e.due.set(k, max(due, min(now+clock.NanosPerMilli, k.windowEndAt))) // The delay keeps renewals from spinning.
}

// review handles a key whose review is due. Depending on the key's state, it requests credits of
// the next window, renews the lease, returns unused credits, reports the totals, or only schedules
// the next review.
func (e *Edge) review(k *Key, now clock.Nanos) {
	l := k.lease.Load()
	if l == nil || !k.isAtRest() {
		return // If the key is queued or in flight, its response schedules the next review.
	}
	e.tally(k)
	k.noteActivity(now)
	reportDue := k.reportWithin > 0 && now >= e.nextReportAt(k)
	idle := k.isIdle(now)
	mayReport, isRenewalDue := idle || reportDue, !idle && now >= k.renewAt
	switch {
	case now >= k.windowEndAt:
		// The key keeps its totals until the cluster confirms that the window is over.
		prefetches := (!idle && !k.hasBatch()) || k.prefetchesWhileIdle()
		if prefetches || k.owesFinalReport(now) {
			k.enqueue()
		}
	case idle && k.idleSurplus(l) > 0:
		e.returnSurplus(k, l, now)
	case mayReport && l.Holding().HasUnreported(k.acked), isRenewalDue && l.Left() > 0:
		k.queueReport()
	default:
		if now >= k.renewAt {
			k.renewAt = never
		}
		if reportDue {
			k.reportBy = now + k.reportWithin
		}
		e.scheduleReview(k, l, now)
	}
}

// owesFinalReport reports whether the key's calendar window has ended before the cluster has learned what became of all its
// credits. The cluster keeps the usage of such a window for billing.
func (k *Key) owesFinalReport(now clock.Nanos) bool {
	l := k.lease.Load()
	if l == nil || now < k.windowEndAt {
		return false
	}
	if isCalendarWindow := !k.refills && k.status.Load().windowLen == 0; !isCalendarWindow {
		return false
	}
	acked := k.acked.In(l.Window())
	return acked.Used+acked.Returned < l.Totals().Granted
}

// recentReplyAge is how long after a response the edge assumes that the cluster is still reachable.
const recentReplyAge = clock.Nanos(time.Second)

// repliedRecently reports whether the latest exchange succeeded less than recentReplyAge ago.
// returnSurplus returns credits only in that case. The edge cannot spend returned credits even if
// the report never arrives, so during an outage it is better to keep them.
func (e *Edge) repliedRecently(now clock.Nanos) bool {
	return e.consecutiveFailures == 0 && now-e.lastReplyAt < recentReplyAge
}

// returnSurplus returns the credits of an idle key. If the cluster has not responded recently,
// it postpones the return until the next successful exchange.
func (e *Edge) returnSurplus(k *Key, l *escrow.Lease, now clock.Nanos) {
	if !e.repliedRecently(now) {
		e.postponed = append(e.postponed, k)
		e.forceExchange = true // Send an exchange to find out whether the cluster is reachable.
		return
	}
	l.Return(k.idleSurplus(l))
	k.queueReport()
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

// queueReport makes k send a lease request even if it needs no credits, in order to report its totals or
// renew its lease. Edge.mu must be held.
func (k *Key) queueReport() {
	k.mustReport = true
	k.enqueue()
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
	idle := min(clock.Nanos(time.Hour), e.untilKeepAlive(now), e.untilDenialReport(now))
	if e.due.Len() > 0 {
		at, _ := e.due.Peek()
		idle = min(idle, at-now)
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
