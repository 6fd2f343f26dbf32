package edge

import (
	"time"

	"github.com/tkcoord/tkcoord/clock"
)

// longestStay is the most that an exchange stays at the edge for others.
const longestStay = clock.Nanos(250 * time.Millisecond)

// A departure is when the next exchange must go. An exchange costs the cluster much more than an ask in it. So
// as long as nobody waits, keys that ask for more before they have spent what they hold stay at the edge for a
// while, and go together. As soon as somebody waits, all of them go.
type departure struct {
	keys int         // so many of those that are queued were looked at; 0 for none
	at   clock.Nanos // when the first of them must go
}

// stays reports whether the keys that are queued can wait for others. Call it with mu held.
func (e *Edge) stays(now clock.Nanos) bool {
	d := &e.departure
	if e.hello || e.retiring || e.fails > 0 || len(e.pending) == 0 || len(e.pending) >= maxAsks {
		return false
	}
	if d.keys == 0 || d.keys > len(e.pending) {
		*d = departure{at: never}
	}
	for ; d.keys < len(e.pending); d.keys++ {
		d.at = min(d.at, now+e.stay(e.pending[d.keys], now))
	}
	return now < d.at
}

// stay returns how long a queued key for which nobody waits can stay at the edge. That is 0 if it may need what
// it asks for by then, if credits are scarce, since others may need what it returns, and in short windows, in which
// keys ask late.
func (e *Edge) stay(k *Key, now clock.Nanos) clock.Nanos {
	l := k.lease.Load()
	if l == nil || now >= k.rollAt || k.factor <= 0 || !e.outlasts(k) || k.limiter.limit.Load() == 0 || k.limiter.batch.Load() != nil {
		return 0
	}
	if idle := k.retire && now-k.activeAt >= k.limiter.idleAfter(); !idle {
		e.learn(k, now)
		if l.Deadline()-now < 2*longestStay || l.Left() <= k.forecast.ReorderPoint(longestStay+e.rtt, 3) {
			return 0
		}
	}
	return min(longestStay, k.rollAt-now) // then it may ask for credits of the next window
}
