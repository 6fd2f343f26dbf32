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
	due        clock.Nanos     // when to review it
	heapHandle deadline.Handle // the position in Edge.due
	rollAt     clock.Nanos     // when the window ends, about
	capped     bool            // the lease ends long before the window and can be renewed
	renewAt    clock.Nanos     // when to ask for more time
	backAt     clock.Nanos     // when to give back what a short grant brought; 0 for never
	activeAt   clock.Nanos     // when use was last seen
	usedSeen   escrow.Credits
}

const never = clock.Nanos(math.MaxInt64)

// renewals decides when to renew a lease. A ttl that ends before the window is
// renewed after half of its time. One that reaches to the end of the window is
// renewed shortly before the margin, if that gains anything.
func (e *Edge) renewals(k *Key, l *escrow.Lease, sent clock.Nanos, capped bool) {
	k.renewAt = never
	until := l.Deadline()
	if until <= sent {
		return // it holds nothing for which more time would be of use
	}
	if capped {
		k.renewAt = sent + (until-sent)/2
		return
	}
	if margin := 2*e.rtt + clock.NanosPerMilli; k.rollAt-until > margin {
		k.renewAt = until - margin
	}
}

// plan sets the next review of a key after an answer.
func (e *Edge) plan(k *Key, l *escrow.Lease, now clock.Nanos) {
	if used := l.Used(); k.demand || used != k.usedSeen {
		k.activeAt, k.usedSeen = now, used
	}
	e.enter(k, l, now)
}

// enter sets the time of the next review, if there is to be one.
func (e *Edge) enter(k *Key, l *escrow.Lease, now clock.Nanos) {
	if e.lends {
		e.enterLent(k, l, now)
		return
	}
	due := never
	batch := k.limiter.batch.Load()
	idleAt := k.idleAt()
	h := l.Totals()
	if idleAt > now {
		due = k.renewAt
		if k.spares(batch) && h.Unspent() > 0 && now < k.rollAt {
			due = min(due, now+max(min(k.rollAt-now, e.memory(k))/reviews, 2*e.rtt))
		}
	}
	if k.asksAhead() || h.Unspent() > 0 {
		due = min(due, k.rollAt)
	}
	if now < k.rollAt && (h.Unspent() > e.reserve(k, now) && !(k.keeps(batch) && idleAt <= now) || h.Differs(k.told.In(l.Window()))) {
		if l.Taken() > h.Used {
			idleAt = max(idleAt, now+holdReview)
		}
		due = min(due, max(idleAt, k.missedAt(l)))
	}
	if k.backAt != 0 {
		due = min(due, k.backAt)
	}
	if h.CanForget() || due == never {
		e.due.drop(k)
		return
	}
	e.due.set(k, max(due, now+clock.NanosPerMilli))
}

// holdReview is how often an idle key is looked at whose credits are on hold.
const holdReview = 100 * clock.NanosPerMilli

// missedAt returns when anybody may miss what an idle key holds. Until then it returns and tells nothing. That is
// later than now only if all that the cluster believes to be out at the key is a trifle. Otherwise a key that is
// used now and then would cost two asks for each request.
func (k *Key) missedAt(l *escrow.Lease) clock.Nanos {
	told := k.told.In(l.Window())
	if l.Totals().Granted-told.Used-told.Returned > k.trifle {
		return 0
	}
	return k.activeAt + (k.rollAt-k.activeAt)/trifleTime
}

// reviews is how often a key with credits is looked at until the window ends, about.
const reviews = 4

// asksAhead reports whether a key asks for credits of the next window as soon as that begins: if
// requests that never wait used the present one. The others bring the question themselves.
func (k *Key) asksAhead() bool {
	return k.local.Load() && k.limiter.batch.Load() == nil && k.activeAt >= k.rollAt-k.length
}

// review looks at a key whose review is due. It asks for credits of the next
// window, renews the lease, or returns credits that are not used.
func (e *Edge) review(k *Key, now clock.Nanos) {
	l := k.lease.Load()
	if l == nil || !k.rests() {
		return // its answer will enter it again
	}
	if e.lends {
		e.reviewLent(k, l)
		return
	}
	e.tally(k)
	if used := l.Used(); used != k.usedSeen || k.missed.Load() > 0 || k.wanted.Load() {
		k.usedSeen, k.activeAt = used, now
		k.wanted.Store(false)
	}
	idle := now >= k.idleAt()
	batch := k.limiter.batch.Load()
	switch {
	case now >= k.rollAt && !k.asksAhead():
		// Its credits cannot be spent any more. Its totals are kept until the cluster
		// says that the window is over.
		return
	case now >= k.rollAt, now >= k.renewAt && !idle:
		e.askAbout(k, false)
		return
	case idle && now < k.missedAt(l):
		e.enter(k, l, now)
		return
	case idle:
		if extra := l.Left() - e.reserve(k, now); !k.keeps(batch) && extra > 0 {
			e.giveBack(k, l, extra, now)
			return
		}
		if l.Holding().HasUnreported(k.told) {
			e.askAbout(k, !k.keeps(batch))
			return
		}
		e.enter(k, l, now) // it may hold a reserve
		return
	}
	if extra := e.surplus(k, l, now); extra > 0 {
		e.giveBack(k, l, extra, now)
		return
	}
	e.enter(k, l, now)
}

// surplus returns how many credits a key should return: those that will hardly be used, if that is
// more than a quarter of all. Soon after a grant that was smaller than its need, it is all above its
// stock.
func (e *Edge) surplus(k *Key, l *escrow.Lease, now clock.Nanos) escrow.Credits {
	e.learn(k, now)
	left, batch := l.Left(), e.batch(k, now)
	if k.backAt != 0 && now >= k.backAt {
		keep := e.stock(k, now)
		if batch != nil {
			keep = batch.most()
		}
		if left <= keep || e.inTouch(now) {
			k.backAt = 0
		}
		return max(0, left-keep)
	}
	keep := max(k.forecast.MaxStock(k.keepFactor(batch), k.rest(now), e.memory(k)), e.reserve(k, now), k.trifle)
	if !k.spares(batch) || left-keep <= left/4 {
		return 0
	}
	return left - keep
}

// lately is how long after an answer the coordinator counts as present.
const lately = clock.Nanos(time.Second)

// inTouch reports whether the coordinator answered lately. Credits that are
// returned are lost to this edge, even if the report does not arrive. So they
// are kept while the coordinator is away.
func (e *Edge) inTouch(now clock.Nanos) bool {
	return e.fails == 0 && now-e.answeredAt < lately
}

// giveBack returns n credits of a key. If the coordinator is away it postpones that
// until the next answer.
func (e *Edge) giveBack(k *Key, l *escrow.Lease, n escrow.Credits, now clock.Nanos) {
	if !e.inTouch(now) {
		e.postponed = append(e.postponed, k)
		e.hello = true // to find out whether it answers
		return
	}
	l.Return(n)
	e.askAbout(k, true)
}

// resume reviews the keys that were postponed.
func (e *Edge) resume(now clock.Nanos) {
	for _, k := range e.postponed {
		if k.rests() {
			e.due.set(k, now)
		}
	}
	e.postponed = nil
}

// rests reports whether no exchange is under way about a key, and none is called for.
func (k *Key) rests() bool {
	s := k.state.Load()
	return s == held || s == riding
}

// askAbout queues a key although no request needs credits. With retire it asks
// for none.
func (e *Edge) askAbout(k *Key, retire bool) {
	k.report, k.retire = true, retire
	if k.state.CompareAndSwap(held, queued) {
		e.pending = append(e.pending, k)
	} else {
		k.state.CompareAndSwap(riding, queued) // collect finds it
	}
}

// gather collects the keys for the next exchange.
func (e *Edge) gather(now clock.Nanos) {
	for k := e.due.popDue(now); k != nil; k = e.due.popDue(now) {
		e.review(k, now)
	}
	e.relieve(now)
	e.collect()
}

// idleFor returns how long the loop can wait if no request comes.
func (e *Edge) idleFor(now clock.Nanos) time.Duration {
	if until := e.outcast.Load(); until != 0 {
		return time.Duration(max(0, clock.Nanos(until)-now))
	}
	idle := min(clock.Nanos(time.Hour), e.silentFor(now))
	if e.due.Len() > 0 {
		at, _ := e.due.Peek()
		idle = min(idle, at-now)
	}
	if len(e.parked.keys) > 0 {
		idle = min(idle, e.parked.until-now)
	}
	if e.departure.keys > 0 {
		idle = min(idle, e.departure.at-now)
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
