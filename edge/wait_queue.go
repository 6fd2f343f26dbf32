package edge

import (
	"container/list"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// waitQueues holds the callers of a limiter's Wait. It is safe for concurrent use, and its zero value is
// empty.
type waitQueues struct {
	// count is the number of queues.
	count atomic.Int64

	// mu guards byKey and all queues and waiters. Its holder locks no other mutex.
	mu sync.Mutex
	// byKey has one queue for each plan that the waiters of a key name. No queue is empty.
	byKey map[string][]*waitQueue
}

// A waitQueue has the waiters for one key and plan, in order of arrival. A waiter is running from when
// it gets a turn until its check is decided.
//
// Until the first denial, each waiter runs as soon as it arrives. After that, the first waiter runs at its
// retry time, and each admission starts up to two more waiters if the remaining units cover them. A new
// window therefore drains a long queue in a few round trips, and few waiters are denied twice.
type waitQueue struct {
	all       *waitQueues
	edge      *Edge
	key, plan string
	waiters   list.List
	// cost is the sum of the costs of all waiters, and runningCost that of the running ones. They are not
	// integers because they could overflow.
	cost, runningCost float64
	running           int
	denied            bool
	// estimate comes from the latest denial of the first waiter. While timer waits for that waiter's
	// retry time, timer is not nil. Otherwise only estimate.limit is set.
	estimate waitEstimate
	timer    *time.Timer
	// reviewed is the value that timer had when reviewAll last visited the waiters.
	reviewed *time.Timer
}

// A waiter is one call of Wait.
type waiter struct {
	// callersKey is the key that the caller has named.
	callersKey string
	cost       int64
	// deadline is that of the caller's context on the edge's clock, or never.
	deadline clock.Nanos
	// turn receives nil when the waiter should check its request, or the error with which it must fail.
	turn chan error

	queue *waitQueue
	// place is nil once the waiter has left its queue.
	place *list.Element
	// running is described at waitQueue. hasRun is true if the waiter has had a turn.
	running, hasRun bool
}

const maxWaitPause = time.Duration(escrow.MaxWaitPause) * time.Millisecond

// join adds w, which waits for the request p at the edge e, to the end of its queue.
func (all *waitQueues) join(w *waiter, p Part, e *Edge) {
	all.mu.Lock()
	defer all.mu.Unlock()
	i := slices.IndexFunc(all.byKey[p.Key], func(q *waitQueue) bool { return q.plan == p.Plan })
	if i < 0 {
		if all.byKey == nil {
			all.byKey = make(map[string][]*waitQueue)
		}
		i = len(all.byKey[p.Key])
		all.byKey[p.Key] = append(all.byKey[p.Key], &waitQueue{all: all, edge: e, key: p.Key, plan: p.Plan})
		all.count.Add(1)
	}
	q := all.byKey[p.Key][i]
	ahead := q.cost
	w.queue, w.place, q.cost = q, q.waiters.PushBack(w), q.cost+float64(w.cost)
	if q.denied {
		q.review(w, ahead)
	} else {
		q.start(w)
	}
}

// leave removes w from its queue, and starts the next waiters. remaining is how many units they can expect
// to be admitted at once.
func (all *waitQueues) leave(w *waiter, remaining int64) {
	all.mu.Lock()
	defer all.mu.Unlock()
	if w.place == nil {
		return
	}
	q, wasFirst := w.queue, w.queue.waiters.Front() == w.place
	q.remove(w)
	if q.waiters.Len() == 0 {
		q.stopTimer()
		all.count.Add(-1)
		all.byKey[q.key] = slices.DeleteFunc(all.byKey[q.key], func(other *waitQueue) bool { return other == q })
		if len(all.byKey[q.key]) == 0 {
			delete(all.byKey, q.key)
		}
		return
	}
	starts := 2
	if wasFirst && q.startFirst() {
		starts--
	}
	for place := q.waiters.Front(); q.timer == nil && starts > 0 && q.running < q.waiters.Len(); place = place.Next() {
		next := place.Value.(*waiter)
		isTooCostly := !next.running && q.runningCost+float64(next.cost) > float64(remaining)
		if q.runningCost >= float64(remaining) || isTooCostly {
			break
		}
		if !next.running {
			q.start(next)
			starts--
		}
	}
	q.reviewAll()
}

// pause records that the check of w was denied. If w is the first waiter, it gets its next turn at the
// retry time. Any other waiter gets it from the waiters ahead.
func (all *waitQueues) pause(w *waiter, estimate waitEstimate) {
	all.mu.Lock()
	defer all.mu.Unlock()
	q := w.queue
	q.markIdle(w)
	q.denied = true
	if q.waiters.Front() == w.place {
		q.stopTimer()
		q.estimate = estimate
		var timer *time.Timer
		timer = time.AfterFunc(min(time.Duration(estimate.retryAt-q.edge.now()), maxWaitPause), func() {
			all.mu.Lock()
			defer all.mu.Unlock()
			if q.timer == timer {
				q.startFirst()
			}
		})
		q.timer = timer
	}
	q.reviewAll()
}

// retryKey makes the first waiters of a key check their requests now.
func (all *waitQueues) retryKey(key string) {
	all.mu.Lock()
	defer all.mu.Unlock()
	for _, q := range all.byKey[key] {
		q.startFirst()
	}
}

// retryAll calls retryKey for all keys.
func (all *waitQueues) retryAll() {
	all.mu.Lock()
	defer all.mu.Unlock()
	for _, queues := range all.byKey {
		for _, q := range queues {
			q.startFirst()
		}
	}
}

// describe returns what the cluster needs in order to share the key's limit among the queues of all edges.
func (q *waitQueue) describe() *tkcoordv1.WaitQueue {
	q.edge.mu.Lock()
	roundTrip := q.edge.rtt
	q.edge.mu.Unlock()
	q.all.mu.Lock()
	defer q.all.mu.Unlock()
	return &tkcoordv1.WaitQueue{Cost: int64(min(q.cost, float64(escrow.MaxCredits))), RoundTripMs: uint32(roundTrip / clock.NanosPerMilli)}
}

// startFirst gives the first waiter a turn, and reports whether it was not running already. waitQueues.mu
// must be held, as for the methods below.
func (q *waitQueue) startFirst() bool {
	q.stopTimer()
	first := q.waiters.Front().Value.(*waiter)
	if first.running {
		return false
	}
	q.start(first)
	return true
}

func (q *waitQueue) start(w *waiter) {
	w.running, w.hasRun = true, true
	q.running, q.runningCost = q.running+1, q.runningCost+float64(w.cost)
	w.turn <- nil
}

func (q *waitQueue) markIdle(w *waiter) {
	if w.running {
		w.running, q.running, q.runningCost = false, q.running-1, q.runningCost-float64(w.cost)
	}
}

func (q *waitQueue) remove(w *waiter) {
	q.markIdle(w)
	q.waiters.Remove(w.place)
	w.place, q.cost = nil, q.cost-float64(w.cost)
}

func (q *waitQueue) stopTimer() {
	if q.timer != nil {
		q.timer.Stop()
	}
	q.timer, q.estimate = nil, waitEstimate{limit: q.estimate.limit}
}

// review ends the wait of w early if its request is probably too large, or cannot be admitted
// before its deadline. w is neither running nor the first waiter, and the waiters ahead of it need
// ahead units. review reports whether w keeps waiting for its turn.
func (q *waitQueue) review(w *waiter, ahead float64) bool {
	if w.cost > q.estimate.limit && q.estimate.limit > 0 && !w.hasRun {
		q.start(w) // The request is probably too large, but only the cluster knows the key's top-ups.
		return false
	}
	err := q.estimate.checkDeadline(w, ahead, q.edge.now())
	if err != nil {
		q.remove(w)
		w.turn <- err
	}
	return err == nil
}

// reviewAll reviews the waiters behind the first one, if all waiters wait for its retry time.
func (q *waitQueue) reviewAll() {
	if q.running > 0 || q.timer == nil || q.reviewed == q.timer {
		return
	}
	q.reviewed = q.timer
	ahead := float64(q.waiters.Front().Value.(*waiter).cost)
	for place := q.waiters.Front().Next(); place != nil; {
		w := place.Value.(*waiter)
		place = place.Next()
		if q.review(w, ahead) {
			ahead += float64(w.cost)
		}
	}
}

// recordWaitDenial records that an attempt of Wait for the named key has got the denial d, after the given number of
// earlier denials.
func (l *Limiter) recordWaitDenial(key string, d *Decision, earlier int) {
	k, now := l.edge.addKey(l, key), l.edge.now()
	k.waitDeniedAt.Store(int64(now))
	switch {
	case d.Reason == ReasonReserved:
		k.contendedUntil.Store(int64(now + clock.Nanos(d.ResetAfter) + clock.Nanos(l.period())*clock.NanosPerMilli))
	case d.properties().LimitReached && earlier > 0 && l.paces.Load():
		// Another caller has taken the waiter's turn. If each later waiter had to find that out again, a distant edge would
		// need three round trips for each admission.
		k.contendedUntil.Store(int64(now) + int64(maxWaitPause))
	}
}

// isContended is like Key.isContended for the named key, of which the edge may have no record.
func (l *Limiter) isContended(key string, now clock.Nanos) bool {
	k := l.keys.find(key)
	return k != nil && k.isContended(now)
}

// isContended reports whether the key's callers of Wait share the limit with those of other edges. The key then requests
// no credits, because the cluster can share only the units that it admits itself. Waiting callers are denied at least once
// in escrow.MaxWaitPause, so after twice that time the limit is no longer scarce.
func (k *Key) isContended(now clock.Nanos) bool {
	return int64(now) < min(k.contendedUntil.Load(), k.waitDeniedAt.Load()+int64(2*maxWaitPause)) && !k.nonBlocking.Load()
}
