package edge

import (
	"time"

	"github.com/tkcoord/tkcoord/clock"
)

// maxFlushDelay is the most that an exchange stays at the edge for others.
const maxFlushDelay = clock.Nanos(250 * time.Millisecond)

// A flushPlan is when the next exchange must go. An exchange costs the cluster much more than an ask in it. So
// as long as nobody waits, keys that ask for more before they have spent what they hold stay at the edge for a
// while, and go together. As soon as somebody waits, all of them go.
type flushPlan struct {
	keys    int         // so many of those that are queued were looked at; 0 for none
	flushAt clock.Nanos // when the first of them must go
}

// canDelayFlush reports whether the keys that are queued can wait for others. Call it with mu held.
func (e *Edge) canDelayFlush(now clock.Nanos) bool {
	d := &e.flush
	if e.forceExchange || e.closing || e.consecutiveFailures > 0 || len(e.pending) == 0 || len(e.pending) >= maxLeaseRequests {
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

// flushDelay returns how long a queued key for which nobody waits can stay at the edge. That is 0 if it may need what
// it asks for by then, if credits are scarce, since others may need what it returns, and in short windows, in which
// keys ask late.
func (e *Edge) flushDelay(k *Key, now clock.Nanos) clock.Nanos {
	l := k.lease.Load()
	if l == nil || now >= k.windowEndAt || k.safetyFactor <= 0 || !e.hasLongWindow(k) || k.limiter.limit.Load() == 0 || k.limiter.batch.Load() != nil {
		return 0
	}
	if idle := k.noPrefetch && now-k.activeAt >= k.limiter.idleAfter(); !idle {
		e.updateForecast(k, now)
		if l.Deadline()-now < 2*maxFlushDelay || l.Left() <= k.forecast.ReorderPoint(maxFlushDelay+e.rtt, 3) {
			return 0
		}
	}
	return min(maxFlushDelay, k.windowEndAt-now) // then it may ask for credits of the next window
}
