package queue

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/capacity"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
	"github.com/tkcoord/tkcoord/transport"
)

const (
	// placeGrace is for how long a request keeps its place without a poll. It covers the round trip to a client in another region.
	// A later call gets the same position by its stamp, but other requests may have been served meanwhile.
	placeGrace = 500 * time.Millisecond
	// maxTestInterval is the longest time between two tests of a queue's first request. It bounds the delay after a change that
	// wakes no queue, such as a step of the cluster clock.
	maxTestInterval = time.Second
	// recallRetryDelay is the least time between two commands of a request that a recall may admit.
	recallRetryDelay = 25 * time.Millisecond
)

// These are the outcomes of Config.Waited.
const (
	waitAdmitted  = "admitted"
	waitDenied    = "denied"
	waitAbandoned = "abandoned"
	// waitInterrupted is not reported, because the request may return with its stamp, here or at the next leader.
	waitInterrupted = ""
)

// A Replica is the node's own copy of the cluster's state. *transport.Replica implements it.
type Replica interface {
	Query(read func(*fsm.Machine))
	Notice() *transport.Notice
	Changed() <-chan struct{}
	KeyChanges() *transport.KeyChangeLog
}

// Config connects a Table to its node. All fields are required.
type Config struct {
	Replica Replica
	Catalog decide.Catalog
	// Now returns the node's estimate of the cluster clock.
	Now func() clock.Millis
	// Waiters bounds the requests that have a place.
	Waiters *capacity.Pool
	// Propose proposes requests that were passed to Table.Poll, together and in order, and stores the outcome in each.
	Propose func(context.Context, []*Request)
	// Draining is closed when the node shuts down, which ends all polls.
	Draining <-chan struct{}
	// Waited is called, for metrics, with each request that leaves a queue. policy is that of its last queue, and outcome is admitted,
	// denied or abandoned.
	Waited func(policy, outcome string, took time.Duration)
}

// A Table has a leader's queues. It is safe for concurrent use.
type Table struct {
	cfg Config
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

// New returns a Table without waiting requests. No request gets its turn until Run is called.
func New(cfg Config) *Table {
	return &Table{cfg: cfg, hasDue: make(chan struct{}, 1), byKey: make(map[queueKey]*queue), due: make(map[*queue]struct{})}
}

type queueKey struct{ policy, key string }

func keyOf(p *fsm.Part) queueKey { return queueKey{p.Policy, p.Key} }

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
	// request is a copy of the Request of the latest call.
	request *Request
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
	for i := range w.request.Charge.Parts {
		if p := &w.request.Charge.Parts[i]; keyOf(p) == k {
			cost += p.Cost
		}
	}
	return cost
}

// AnswerWithoutLog takes an ordinary call, and gives c its stamp unless it has one. If c must wait behind other requests or for its
// limits, or is withdrawn, AnswerWithoutLog stores the outcome in c and returns true. Otherwise the caller must propose c, and then call
// RecordOutcome.
func (t *Table) AnswerWithoutLog(c *Request) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	isNew := c.Queueing.Arrival == 0
	if isNew {
		t.lastArrival = max(t.lastArrival+1, time.Now().UnixMicro())
		c.Queueing.Arrival, c.isNewArrival = t.lastArrival, true
	}
	if findsNoQueue := isNew && t.findPartBehind(c, nil) < 0; findsNoQueue || c.NeedsLog {
		return false
	}
	v := t.test(c, nil)
	behind := t.findPartBehind(c, v)
	if v.needsLog(c, behind < 0) {
		return false
	}
	c.Err = v.err
	if v.err != nil {
		return true
	}
	if i := max(0, behind); v.fits() {
		v.deny(i, c.Charge.Parts, t.retryTimeBehind(t.queueOf(&c.Charge.Parts[i])))
	}
	c.Result = decide.Result{Decisions: v.decisions, Clock: v.clock, Turn: decide.Turn{DecidedAt: time.Now()}}
	if c.Queueing.Withdraws {
		t.withdraw(c)
	} else {
		t.placeOrRemove(c, t.findWaiter(c))
	}
	return true
}

// findPartBehind returns the index of a part of c whose units an earlier request waits for, or -1. v may be nil.
func (t *Table) findPartBehind(c *Request, v *verdict) int {
	return v.findHeldUp(c.Charge.Parts, func(i int) bool {
		q := t.queueOf(&c.Charge.Parts[i])
		return q != nil && q.waiters[0].arrival < c.Queueing.Arrival
	})
}

// retryTimeBehind returns the least time, in ms, for which the first request of q still holds up later ones. q may be nil.
func (t *Table) retryTimeBehind(q *queue) int64 {
	if q == nil {
		return 1
	}
	v := t.test(q.waiters[0].request, nil)
	if v.err != nil || decide.MayEndAnyTime(v.decision()) {
		return 1
	}
	return max(1, v.decision().RetryAfter)
}

// queueOf returns the queue that a part must respect, or nil.
func (t *Table) queueOf(p *fsm.Part) *queue {
	if p.Shadow {
		return nil
	}
	return t.byKey[keyOf(p)]
}

// addTimeInQueue takes the decisions of a denial of c, and raises the retry time of each leaky bucket to that behind the queue.
func (t *Table) addTimeInQueue(c *Request, decisions []strategy.Decision) {
	parts := c.Charge.Parts
	// This many requests wait for the part that denies c, which need not be the bucket.
	ahead, _ := t.queueOf(&parts[c.Charge.Join(decisions).Binding]).measure()
	t.cfg.Replica.Query(func(m *fsm.Machine) {
		for i := range parts {
			_, cost := t.queueOf(&parts[i]).measure()
			d, isBucket := m.TestBucket(&parts[i], max(ahead, cost), c.Charge.Lead, c.Result.Clock)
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
func (t *Table) withdraw(c *Request) {
	denial := decide.Result{Decisions: slices.Clone(c.Result.Decisions), Clock: c.Result.Clock}
	if w := t.findWaiter(c); w != nil && !t.endWait(w, denial, nil) {
		c.Err = errTurnInLog
	}
}

// endWait removes w, and gives its poll, if it has one, the outcome res and err. It does nothing and returns false if the turn of w is
// being decided.
func (t *Table) endWait(w *waiter, res decide.Result, err error) bool {
	if w.poll != nil {
		if w.poll.hasTurn {
			return false
		}
		w.poll.hasTurn = true
		w.poll.request.Result, w.poll.request.Err = res, err
		close(w.poll.done)
	}
	t.remove(w, waitAbandoned)
	return true
}

// RemoveUndone ends the wait of the request c, which the log has just undone. If its turn is being decided, the log refuses that turn.
func (t *Table) RemoveUndone(c *Request) {
	t.mu.Lock()
	defer t.mu.Unlock()
	// After a late turn, the same request waits again with the same stamp, but under another key.
	w := t.findWaiter(c)
	if w == nil || !isSameKey(w.request.IdempotencyKey, c.IdempotencyKey) {
		return
	}
	t.endWait(w, decide.Result{}, fsm.ErrUndone)
}

// isSameKey reports whether two idempotency keys, which may be nil, can belong to the same request.
func isSameKey(a, b *fsm.IdempotencyKey) bool { return a == nil || b == nil || *a == *b }

// findWaiter returns the waiter that an earlier call for the same request has left in a queue, or nil. Only a withdrawal finds a
// waiter that has a poll.
func (t *Table) findWaiter(c *Request) *waiter {
	probe := &waiter{arrival: c.Queueing.Arrival}
	for i := range c.Charge.Parts {
		q := t.queueOf(&c.Charge.Parts[i])
		if q == nil {
			continue
		}
		for n := q.indexOf(probe); n < len(q.waiters) && q.waiters[n].arrival == probe.arrival; n++ {
			w := q.waiters[n]
			isSame := w.request.Owner == c.Owner && slices.Equal(w.request.Charge.Parts, c.Charge.Parts)
			if isFree := w.poll == nil || c.Queueing.Withdraws; isSame && isFree {
				return w
			}
		}
	}
	return nil
}

// RecordOutcome takes a request that AnswerWithoutLog has left to the log, with its outcome. It gives the request a place if it
// goes on waiting, and may change the outcome accordingly.
func (t *Table) RecordOutcome(c *Request) {
	if c.Queueing.Withdraws { // A withdrawal only fetches a stored response.
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.recordResult(c, t.findWaiter(c))
}

// recordResult is like placeOrRemove for an outcome of the log.
func (t *Table) recordResult(c *Request, w *waiter) {
	w = t.placeOrRemove(c, w)
	if w == nil {
		return
	}
	now, retry := time.Now(), retryTimeOf(new(c.Charge.Join(c.Result.Decisions).Decision()))
	w.retryAt = now.Add(retry)
	if c.Result.Wait != nil { // The node that has received the request parks it, and calls again when the recall has made progress.
		w.notBefore = now.Add(recallRetryDelay)
		w.expireAfter(time.Duration(c.Result.Wait.Deadline-c.Result.Clock)*time.Millisecond + placeGrace)
	} else if v := t.test(c, nil); v.err != nil || v.fits() {
		w.notBefore = now.Add(min(retry, maxTestInterval))
	}
}

// placeOrRemove acts on the outcome in c, whose waiter is w or nil, and completes its decide.Turn. If the request goes on waiting,
// placeOrRemove returns its waiter, which it creates if necessary. Otherwise it removes w and returns nil.
func (t *Table) placeOrRemove(c *Request, w *waiter) *waiter {
	if c.Err != nil {
		t.remove(w, waitInterrupted)
		return nil
	}
	c.Result.Turn.Arrival = c.Queueing.Arrival
	binding := c.Charge.Join(c.Result.Decisions).Binding
	d := c.Result.Decisions[binding]
	if wouldJoin := c.isNewArrival && !d.Allowed; wouldJoin && c.Queueing.IsDefault {
		// A full bucket denies at once. Otherwise anybody could fill the node with waiters by flooding one key.
		c.Result.Decisions = slices.Clone(c.Result.Decisions)
		t.addTimeInQueue(c, c.Result.Decisions)
		d = c.Result.Decisions[c.Charge.Join(c.Result.Decisions).Binding]
	}
	switch {
	case d.Allowed:
		t.remove(w, waitAdmitted)
		return nil
	case !c.Queueing.CanOutwait(&d), t.lacksPermits(c):
		t.remove(w, waitDenied)
		return nil
	case w == nil:
		if err := t.cfg.Waiters.Acquire(c.Owner, 1); err != nil {
			if !c.Queueing.IsDefault {
				c.Err = rpcerr.Exhausted(err)
			}
			return nil
		}
		w = t.newWaiter(c)
		t.join(w, keyOf(&c.Charge.Parts[binding]))
	}
	c.Result.Turn.IsQueued = true
	w.expireAfter(placeGrace)
	t.wakeQueuesOf(w)
	return w
}

// lacksPermits reports whether a concurrency limit has denied c. A reservation does not wait for permits, because it would
// overtake or hold up the tickets in their replicated queue.
func (t *Table) lacksPermits(c *Request) bool {
	for i := range c.Charge.Parts {
		p := t.cfg.Catalog.Find(c.Charge.Parts[i].Policy).Policy
		if !c.Result.Decisions[i].Allowed && p != nil && p.Serves(policy.Acquire) {
			return true
		}
	}
	return false
}

// newWaiter returns a waiter for c that has no place yet.
func (t *Table) newWaiter(c *Request) *waiter {
	t.lastSerial++
	w := &waiter{request: c.clone(), arrival: c.Queueing.Arrival, serial: t.lastSerial}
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

// indexOf returns the position that w has in q, or would have.
func (q *queue) indexOf(w *waiter) int {
	i, _ := slices.BinarySearchFunc(q.waiters, w, (*waiter).compare)
	return i
}

// join gives w a place in the queue of a key, unless it has one, and returns that queue.
func (t *Table) join(w *waiter, k queueKey) *queue {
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
func (t *Table) leaveAllBut(w *waiter, kept *queue) {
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
func (t *Table) remove(w *waiter, outcome string) {
	if w == nil || len(w.places) == 0 {
		return
	}
	// A client can make up its stamp, which must not spoil the metric.
	if took := time.Since(time.UnixMicro(w.arrival)); outcome != waitInterrupted && took < maxRetryTime {
		t.cfg.Waited(w.places[len(w.places)-1].policy, outcome, max(0, took))
	}
	t.leaveAllBut(w, nil)
	t.wakeQueuesOf(w)
	w.expiry.Stop()
	t.cfg.Waiters.Release(w.request.Owner, 1)
}

// CountWaiting returns how many requests stand in the queue of a key.
func (t *Table) CountWaiting(policy, key string) int64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	if q := t.byKey[queueKey{policy, key}]; q != nil {
		return int64(len(q.waiters))
	}
	return 0
}
