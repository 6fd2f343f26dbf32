package route

import (
	"cmp"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/policy"
	"github.com/tkcoord/tkcoord/internal/strategy"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
	"github.com/tkcoord/tkcoord/transport"
)

// The leader has one queue for each policy and key for which requests wait; see docs/decisions/waiting.md. This file has the ways in
// which requests join and leave the queues. The queues are not replicated. They only determine when the ordinary command of a
// request is proposed, so no limit depends on them.

const (
	// placeGrace is for how long a request keeps its place without a poll. It covers the round trip to a client in another region.
	// A later call gets the same position by its stamp, but other requests may have been served meanwhile.
	placeGrace = 500 * time.Millisecond
	// maxTestInterval is the longest time between two tests of a queue's first request. It bounds the delay after a change that
	// wakes no queue, such as a step of the cluster clock.
	maxTestInterval = time.Second
	// recallPause is the least time between two commands of a request that a recall may admit.
	recallPause = 25 * time.Millisecond
)

// These are the outcomes of Config.Waited.
const (
	waitAdmitted  = "admitted"
	waitDenied    = "denied"
	waitAbandoned = "abandoned"
	// waitInterrupted is not reported, because the request may return with its stamp, here or at the next leader.
	waitInterrupted = ""
)

// A queueTable has a leader's queues. It is safe for concurrent use.
type queueTable struct {
	router      *Router
	observeWait func(policy, outcome string, took time.Duration)
	// hasDue is signaled when a queue is added to due.
	hasDue chan struct{}

	// mu guards the fields below, and all queues and waiters. Its holder may query the replica.
	mu sync.Mutex
	// byKey has no empty queues.
	byKey map[queueKey]*queue
	// due has the queues whose first requests must be tested.
	due map[*queue]struct{}
	// lastArrival is the latest stamp that this node has given out, and lastSerial the latest waiter.serial.
	lastArrival, lastSerial int64
}

func newQueueTable(r *Router, observeWait func(policy, outcome string, took time.Duration)) *queueTable {
	return &queueTable{
		router: r, observeWait: observeWait, hasDue: make(chan struct{}, 1),
		byKey: make(map[queueKey]*queue), due: make(map[*queue]struct{}),
	}
}

type queueKey struct{ policy, key string }

func queueKeyOf(p *fsm.Part) queueKey { return queueKey{p.Policy, p.Key} }

// A queue has the requests that wait for one key.
type queue struct {
	queueKey
	// waiters is sorted by waiter.compare.
	waiters []*waiter
	// cost is the sum of their costs for the key. It is not an integer because it could overflow.
	cost float64
	// timer makes the queue due.
	timer *time.Timer
}

// A waiter is a request that stands in one or more queues.
type waiter struct {
	// call is a copy of the request's latest call.
	call *ChargeCall
	// arrival is the request's stamp. serial orders the waiters with the same stamp.
	arrival, serial int64
	// places has the queues in which the request stands, with the one that it has joined last at the end.
	places []*queue
	// poll is nil while the request's caller is between two calls. expiry then ends the wait at expiresAt.
	poll      *poll
	expiry    *time.Timer
	expiresAt time.Time

	// lastWait is the longest retry time that the request has had in its last queue. keepsUntil is when it was expected to have its
	// turn there when it joined. If that turn is postponed, the request leaves its other queues.
	lastWait   time.Duration
	keepsUntil time.Time
	// retryAt is the retry time of the log's latest denial. Before notBefore, the request is not proposed again,
	// because the leader's test has failed to predict that denial.
	retryAt, notBefore time.Time
}

func (w *waiter) compare(other *waiter) int {
	return cmp.Or(cmp.Compare(w.arrival, other.arrival), cmp.Compare(w.serial, other.serial))
}

// costOf returns the cost of the request for a key.
func (w *waiter) costOf(k queueKey) (cost int64) {
	for i := range w.call.charge.Parts {
		if p := &w.call.charge.Parts[i]; queueKeyOf(p) == k {
			cost += p.Cost
		}
	}
	return cost
}

// divertWaiting answers those of the writes that must wait behind other requests or for their limits, and returns the rest in the same
// slice. waiting has the requests among the rest that may wait, which the caller must pass to recordResults.
func (t *queueTable) divertWaiting(writes []*Call) (rest []*Call, waiting []*ChargeCall) {
	rest = slices.DeleteFunc(writes, func(call *Call) bool {
		c, isCharge := call.Request.(*ChargeCall)
		if mayWait := isCharge && c.queueing != nil; !mayWait || c.hasTurn {
			return false
		}
		if t.answerWithoutLog(c) {
			return true
		}
		if !c.queueing.Withdraws { // A withdrawal only fetches a stored response.
			waiting = append(waiting, c)
		}
		return false
	})
	return rest, waiting
}

// answerWithoutLog stamps c. Unless c must be proposed now, it stores the outcome in c and returns true.
func (t *queueTable) answerWithoutLog(c *ChargeCall) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	isNew := c.queueing.Arrival == 0
	if isNew {
		t.lastArrival = max(t.lastArrival+1, time.Now().UnixMicro())
		c.queueing.Arrival, c.isNewArrival = t.lastArrival, true
	}
	isRetriedItem := c.batch != nil && !c.maySkipLog() // Only the log knows whether an earlier attempt was admitted.
	if findsNoQueue := isNew && t.findPartBehind(c, nil) < 0; findsNoQueue || isRetriedItem {
		return false
	}
	v := t.router.testWaiting(c, nil)
	behind := t.findPartBehind(c, v)
	if v.needsLog(c, behind < 0) {
		return false
	}
	c.err = v.err
	if v.err != nil {
		return true
	}
	if i := max(0, behind); v.fits() {
		v.deny(i, c.charge.Parts, t.retryTimeBehind(t.queueOf(&c.charge.Parts[i])))
	}
	c.SetResult(decide.Result{Decisions: v.decisions, Clock: v.clock, Turn: decide.Turn{DecidedAt: time.Now()}})
	if c.queueing.Withdraws {
		t.withdraw(c)
	} else {
		t.placeOrRemove(c, t.findWaiter(c))
	}
	return true
}

// findPartBehind returns the index of a part of c whose units an earlier request waits for, or -1. v may be nil.
func (t *queueTable) findPartBehind(c *ChargeCall, v *verdict) int {
	return v.findHeldUp(c.charge.Parts, func(i int) bool {
		q := t.queueOf(&c.charge.Parts[i])
		return q != nil && q.waiters[0].arrival < c.queueing.Arrival
	})
}

// retryTimeBehind returns the least time, in ms, for which the first request of q still holds up later ones. q may be nil.
func (t *queueTable) retryTimeBehind(q *queue) int64 {
	if q == nil {
		return 1
	}
	v := t.router.testWaiting(q.waiters[0].call, nil)
	if v.err != nil || decide.MayEndAnyTime(v.decision()) {
		return 1
	}
	return max(1, v.decision().RetryAfter)
}

// queueOf returns the queue that a part must respect, or nil.
func (t *queueTable) queueOf(p *fsm.Part) *queue {
	if p.Shadow {
		return nil
	}
	return t.byKey[queueKeyOf(p)]
}

// addTimeInQueue takes the decisions of a denial of c, and raises the retry time of each leaky bucket to that behind the queue.
func (t *queueTable) addTimeInQueue(c *ChargeCall, decisions []strategy.Decision) {
	parts := c.charge.Parts
	// This many requests wait for the part that denies c, which need not be the bucket.
	ahead, _ := t.queueOf(&parts[c.charge.Join(decisions).Binding]).measure()
	t.router.Query(func(m *fsm.Machine) {
		for i := range parts {
			_, cost := t.queueOf(&parts[i]).measure()
			d, isBucket := m.TestBucket(&parts[i], max(ahead, cost), c.charge.Lead, c.clock)
			if isBucket && d.Wait() > decisions[i].Wait() {
				decisions[i] = d
			}
		}
	})
}

// measure returns the number and the cost of the waiters in q, which may be nil.
func (q *queue) measure() (count, cost int64) {
	if q == nil {
		return 0, 0
	}
	return int64(len(q.waiters)), int64(min(max(0, q.cost), strategy.MaxCost))
}

// errTurnInLog makes a withdrawal try again, like every ErrNotLeader.
var errTurnInLog = fmt.Errorf("%w: the request's turn is still being decided", transport.ErrNotLeader)

// withdraw ends the wait of the request that c, which has its denial, withdraws. A proxy may have kept the request's poll open.
func (t *queueTable) withdraw(c *ChargeCall) {
	w := t.findWaiter(c)
	if w != nil && w.poll != nil {
		if w.poll.call.hasTurn {
			c.err = errTurnInLog
			return
		}
		w.poll.call.hasTurn = true
		w.poll.call.SetResult(decide.Result{Decisions: slices.Clone(c.charged.Decisions), Clock: c.clock})
		close(w.poll.done)
	}
	t.remove(w, waitAbandoned)
}

// findWaiter returns the waiter that an earlier call for the same request has left in a queue, or nil. Only a withdrawal finds a
// waiter that has a poll.
func (t *queueTable) findWaiter(c *ChargeCall) *waiter {
	probe := &waiter{arrival: c.queueing.Arrival}
	for i := range c.charge.Parts {
		q := t.queueOf(&c.charge.Parts[i])
		if q == nil {
			continue
		}
		for n := q.indexOf(probe); n < len(q.waiters) && q.waiters[n].arrival == probe.arrival; n++ {
			w := q.waiters[n]
			isSame := w.call.owner == c.owner && slices.Equal(w.call.charge.Parts, c.charge.Parts)
			if isFree := w.poll == nil || c.queueing.Withdraws; isSame && isFree {
				return w
			}
		}
	}
	return nil
}

// recordResults updates the queues after the log has executed calls that may wait.
func (t *queueTable) recordResults(calls []*ChargeCall) {
	for _, c := range calls {
		t.mu.Lock()
		t.recordResult(c, t.findWaiter(c))
		t.mu.Unlock()
	}
}

// recordResult is like placeOrRemove for an outcome of the log.
func (t *queueTable) recordResult(c *ChargeCall, w *waiter) {
	w = t.placeOrRemove(c, w)
	if w == nil {
		return
	}
	now, retry := time.Now(), retryTimeOf(new(c.charge.Join(c.charged.Decisions).Decision()))
	w.retryAt = now.Add(retry)
	if c.wait != nil { // The node that has received the request parks it, and calls again when the recall has made progress.
		w.notBefore = now.Add(recallPause)
		w.expireAfter(time.Duration(c.wait.Deadline-c.clock)*time.Millisecond + placeGrace)
	} else if v := t.router.testWaiting(c, nil); v.err != nil || v.fits() {
		w.notBefore = now.Add(min(retry, maxTestInterval))
	}
}

// placeOrRemove acts on the outcome in c, whose waiter is w or nil, and completes its decide.Turn. If the request goes on waiting,
// placeOrRemove returns its waiter, which it creates if necessary. Otherwise it removes w and returns nil.
func (t *queueTable) placeOrRemove(c *ChargeCall, w *waiter) *waiter {
	res, err := c.result(c.err)
	if err != nil {
		t.remove(w, waitInterrupted)
		return nil
	}
	c.charged.Turn.Arrival = c.queueing.Arrival
	binding := c.charge.Join(res.Decisions).Binding
	d := res.Decisions[binding]
	if wouldJoin := c.isNewArrival && !d.Allowed; wouldJoin && c.queueing.IsDefault {
		// A full bucket denies at once. Otherwise anybody could fill the node with waiters by flooding one key.
		c.charged.Decisions = slices.Clone(res.Decisions)
		t.addTimeInQueue(c, c.charged.Decisions)
		d = c.charged.Decisions[c.charge.Join(c.charged.Decisions).Binding]
	}
	switch {
	case d.Allowed:
		t.remove(w, waitAdmitted)
		return nil
	case !c.queueing.CanOutwait(&d), t.lacksPermits(c):
		t.remove(w, waitDenied)
		return nil
	case w == nil:
		if err := t.router.waiters.Acquire(c.owner, 1); err != nil {
			if !c.queueing.IsDefault {
				c.err = rpcerr.Exhausted(err)
			}
			return nil
		}
		w = t.newWaiter(c)
		t.join(w, queueKeyOf(&c.charge.Parts[binding]))
	}
	c.charged.Turn.IsQueued = true
	w.expireAfter(placeGrace)
	t.wakeQueuesOf(w)
	return w
}

// lacksPermits reports whether a concurrency limit has denied c. A reservation does not wait for permits, because it would
// overtake or hold up the tickets in their replicated queue.
func (t *queueTable) lacksPermits(c *ChargeCall) bool {
	for i := range c.charge.Parts {
		if e := t.router.catalog.Lookup(c.charge.Parts[i].Policy); !c.charged.Decisions[i].Allowed && e != nil && e.Serves(policy.Acquire) {
			return true
		}
	}
	return false
}

// newWaiter returns a waiter for c that has no place yet.
func (t *queueTable) newWaiter(c *ChargeCall) *waiter {
	t.lastSerial++
	w := &waiter{call: c.cloneForQueue(), arrival: c.queueing.Arrival, serial: t.lastSerial}
	w.expiry = time.AfterFunc(placeGrace, func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		if w.poll == nil && !time.Now().Before(w.expiresAt) {
			t.remove(w, waitInterrupted)
		}
	})
	return w
}

// expireAfter makes w lose its places unless a poll begins within the given time.
func (w *waiter) expireAfter(grace time.Duration) {
	w.expiresAt = time.Now().Add(grace)
	w.expiry.Reset(grace)
}

// beginPoll makes the request of c eligible for its turn, until endPoll. It returns nil if the request has no place.
func (t *queueTable) beginPoll(c *ChargeCall) *poll {
	t.mu.Lock()
	defer t.mu.Unlock()
	w := t.findWaiter(c)
	if w == nil {
		return nil
	}
	w.call = c.cloneForQueue()
	w.poll = &poll{waiter: w, call: c.cloneForQueue(), done: make(chan struct{})}
	t.wakeQueuesOf(w)
	return w.poll
}

// endPoll reports whether p has had its turn. If not, p will not get one, and its request loses its places if hasLeft is true.
func (t *queueTable) endPoll(p *poll, hasLeft bool) (hasHadTurn bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if p.call.hasTurn {
		return true
	}
	p.waiter.poll = nil
	p.waiter.expireAfter(placeGrace)
	if hasLeft {
		t.remove(p.waiter, waitAbandoned)
	}
	return false
}

// indexOf returns the position that w has in q, or would have.
func (q *queue) indexOf(w *waiter) int {
	i, _ := slices.BinarySearchFunc(q.waiters, w, (*waiter).compare)
	return i
}

// join gives w a place in the queue of a key, unless it has one, and returns that queue.
func (t *queueTable) join(w *waiter, k queueKey) *queue {
	q := t.byKey[k]
	if q == nil {
		q = &queue{queueKey: k}
		q.timer = time.AfterFunc(maxTestInterval, func() {
			t.mu.Lock()
			defer t.mu.Unlock()
			t.wake(q)
		})
		t.byKey[k] = q
	}
	if !slices.Contains(w.places, q) {
		q.waiters, q.cost = slices.Insert(q.waiters, q.indexOf(w), w), q.cost+float64(w.costOf(k))
		w.places = append(w.places, q)
		t.wake(q)
	}
	return q
}

// leaveAllBut takes w out of all queues other than kept, which may be nil.
func (t *queueTable) leaveAllBut(w *waiter, kept *queue) {
	w.places = slices.DeleteFunc(w.places, func(q *queue) bool {
		if q == kept {
			return false
		}
		if i := q.indexOf(w); i == 0 { // This is the usual case, and must not move the whole queue.
			q.waiters[0], q.waiters = nil, q.waiters[1:]
		} else {
			q.waiters = slices.Delete(q.waiters, i, i+1)
		}
		q.cost -= float64(w.costOf(q.queueKey))
		if len(q.waiters) == 0 {
			q.timer.Stop()
			delete(t.byKey, q.queueKey)
		}
		t.wake(q)
		return true
	})
}

// remove ends the wait of w, which may be nil or already removed.
func (t *queueTable) remove(w *waiter, outcome string) {
	if w == nil || len(w.places) == 0 {
		return
	}
	// A client can make up its stamp, which must not spoil the metric.
	if took := time.Since(time.UnixMicro(w.arrival)); outcome != waitInterrupted && took < maxRetryTime {
		t.observeWait(w.places[len(w.places)-1].policy, outcome, max(0, took))
	}
	t.leaveAllBut(w, nil)
	t.wakeQueuesOf(w)
	w.expiry.Stop()
	t.router.waiters.Release(w.call.owner, 1)
}

// countWaiting returns how many requests stand in the queue of a key.
func (t *queueTable) countWaiting(policy, key string) int64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	if q := t.byKey[queueKey{policy, key}]; q != nil {
		return int64(len(q.waiters))
	}
	return 0
}
