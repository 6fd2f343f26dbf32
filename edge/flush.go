package edge

import (
	"time"

	"github.com/tkcoord/tkcoord/clock"
)

// maxFlushDelay is the longest time for which the edge delays an exchange in order to collect more
// keys.
const maxFlushDelay = clock.Nanos(250 * time.Millisecond)

// A flushPlan records when the next exchange must be sent. An exchange costs the cluster much more
// than one additional lease request in it. Keys that are only prefetching are therefore held back
// for a while and sent together. As soon as one key is urgent, all queued keys are sent.
type flushPlan struct {
	// keys is the number of keys at the front of Edge.pending that flushAt takes into account. It
	// is 0 if there is no plan.
	keys int
	// flushAt is when the exchange must be sent, on the edge's clock. It is the earliest of the
	// deadlines of those keys.
	flushAt clock.Nanos
}

// canDelayFlush reports whether the next exchange can wait for more keys, and updates e.flush. e.mu
// must be held.
func (e *Edge) canDelayFlush(now clock.Nanos) bool {
	d := &e.flush
	isUrgent := e.forceExchange || e.closing || e.consecutiveFailures > 0
	if isUrgent || len(e.pending) == 0 || len(e.pending) >= maxLeaseRequests {
		return false
	}
	if d.keys == 0 || d.keys > len(e.pending) {
		*d = flushPlan{flushAt: never}
	}
	for ; d.keys < len(e.pending); d.keys++ {
		d.flushAt = min(d.flushAt, now+e.flushDelay(e.pending[d.keys], now))
	}
	return now < d.flushAt
}

// flushDelay returns how long the lease request of a queued key can be delayed. It returns 0 if the key
// has a Batch or no lease for the current window, if the key is in use and its credits may run out or
// expire during the delay, if credits are scarce, or if the window is short.
func (e *Edge) flushDelay(k *Key, now clock.Nanos) clock.Nanos {
	l := k.leaseInWindow(now)
	if l == nil || k.hasBatch() {
		return 0
	}
	if isScarce := k.safetyFactor <= 0; isScarce || k.windowLen < longWindow {
		return 0
	}
	k.noteActivity(now)
	if !k.isIdle(now) {
		e.updateForecast(k, now)
		if l.Deadline()-now < 2*maxFlushDelay || l.Left() <= k.forecast.ReorderPoint(maxFlushDelay+e.rtt, 3) {
			return 0
		}
	}
	// At the end of the window, the key may need to request credits of the next one.
	return min(maxFlushDelay, k.windowEndAt-now, k.reportSlack(now))
}
