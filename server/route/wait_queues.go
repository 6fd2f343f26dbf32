package route

import (
	"maps"
	"slices"
	"sync"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/strategy"
	"github.com/tkcoord/tkcoord/server/decide"
)

// If the callers of the SDK's Wait raced for free units, the nearest edge would get all of them. The leader
// therefore counts the units that each edge's queue gets of a key that has reached its limit. It postpones
// a request if the free units are needed by queues that have had fewer; see docs/decisions/strict-checks.md.
// The counts are not replicated, and no limit depends on them.

const (
	// queueGrace is by how many ms the next request of a queue may be late before the queue is forgotten.
	queueGrace clock.Millis = 100
	// maxQueueRoundTrip bounds the round-trip time that a queue can state, in ms.
	maxQueueRoundTrip clock.Millis = 1000
	// maxAwaitedKeys and maxQueuesPerKey bound a waitQueueTable. No units are left for further queues.
	maxAwaitedKeys, maxQueuesPerKey = 4096, 64
	// queueSweepInterval is how often, in ms, a waitQueueTable that is in use drops the keys without queues.
	queueSweepInterval clock.Millis = 1000
)

// A waitQueueTable has the queues of each key. It is safe for concurrent use, and the zero value is empty.
type waitQueueTable struct {
	mu      sync.Mutex // guards the fields below
	byKey   map[awaitedKey][]waitQueue
	sweptAt clock.Millis
}

type awaitedKey struct{ policy, key, plan string }

// A waitQueue is the leader's record of the callers that wait for one key at one edge.
type waitQueue struct {
	// sequence is the ID of the edge's sequence of batches.
	sequence string
	// deficit is how many units the queue has had fewer than the queue with the most, from 0 to the key's
	// limit. A new queue has none.
	deficit int64
	// cost and roundTrip are those of the latest tkcoordv1.WaitQueue.
	cost      int64
	roundTrip clock.Millis
	// dueAt is when the queue's next request is expected, on the cluster clock.
	dueAt clock.Millis
	// postponedIn is the end of the latest window in which the queue was postponed.
	postponedIn int64
}

func (q *waitQueue) isGone(now clock.Millis) bool { return now > q.dueAt+q.roundTrip+queueGrace }

// demandUntil returns a low estimate of the units that the queue can take before end, on the cluster clock.
func (q *waitQueue) demandUntil(end clock.Millis) int64 {
	if q.dueAt >= end {
		return 0
	}
	rounds := 1 + (end-q.dueAt)/(q.roundTrip+queueGrace)
	return int64(min(float64(q.cost)*float64(rounds), strategy.MaxCost))
}

// postponeOnce turns x into a postponement if it is a denial by the limit, and the queue was not postponed in that window yet. Only
// a postponement makes an edge stop leasing. An edge that takes all its units from leases would otherwise never get one.
func (q *waitQueue) postponeOnce(x *strategy.Decision) {
	if !x.Allowed && strategy.PropertiesOf(x.Reason).LimitReached && q.postponedIn != x.ResetAt {
		x.Reason, x.RetryAfter = strategy.ReasonReserved, min(x.RetryAfter, int64(queueGrace/4))
	}
	if x.Reason == strategy.ReasonReserved {
		q.postponedIn = x.ResetAt
	}
}

// screenWaiting denies those of the writes that must leave the free units to other queues at now, on the
// cluster clock, and returns the rest in the same slice. waiting has all writes that belong to a queue.
func (r *Router) screenWaiting(writes []*Call, now clock.Millis) (rest []*Call, waiting []*ChargeCall) {
	rest = slices.DeleteFunc(writes, func(call *Call) bool {
		c, isCharge := call.Request.(*ChargeCall)
		if !isCharge || !c.belongsToQueue() {
			return false
		}
		waiting = append(waiting, c)
		return c.maySkipLog() && r.postpone(c, now)
	})
	return rest, waiting
}

// belongsToQueue reports whether c comes from the queue of an edge, which its batch identifies, and asks for units of one key.
func (c *ChargeCall) belongsToQueue() bool {
	if c.waitQueue == nil || c.batch == nil {
		return false
	}
	return len(c.charge.Parts) == 1 && !c.charge.Parts[0].Incurred
}

// postpone denies c, and returns true, if the limit has room for c but not also for the queues that have had fewer units.
func (r *Router) postpone(c *ChargeCall, now clock.Millis) bool {
	behind := r.waitQueues.queuesBehind(c, now)
	if len(behind) == 0 {
		return false
	}
	var tested []strategy.Decision
	var err error
	var offset clock.Millis // The instants in the decision of a home are on the root's clock.
	r.node.Replica().Query(func(m *fsm.Machine) {
		tested, err = m.Test(c.charge, now)
		if m.Inherits(c.firstPolicy()) {
			offset = m.HomeTime(now) - now
		}
	})
	if err != nil {
		return false
	}
	x, cost := &tested[0], c.charge.Parts[0].Cost
	if !x.Allowed || x.Unenforced { // The request takes no units that another queue could use.
		return false
	}
	// At restoredAt, the key is as if c had not been admitted. Units that nobody takes until then are wasted.
	restoredAt := clock.Millis(x.ResetAt) - offset
	if p := r.catalog.Lookup(c.firstPolicy()); p != nil && !p.HasFixedWindows() {
		restoredAt = max(restoredAt, now) + clock.Millis(float64(p.RefillTime())*float64(cost)/float64(max(1, p.ReportedLimit)))
	}
	needed, retryAt := int64(0), now+queueGrace
	for _, q := range behind {
		needed, retryAt = needed+min(q.deficit, q.demandUntil(restoredAt)), min(retryAt, q.dueAt)
	}
	if needed == 0 || cost+needed <= x.Remaining {
		return false
	}
	x.Allowed, x.Reason, x.Delay, x.RetryAfter = false, strategy.ReasonReserved, 0, int64(max(retryAt-now, queueGrace/4))
	c.err = nil
	c.SetResult(decide.Result{Decisions: tested, Clock: now})
	return true
}

// queuesBehind returns copies of the queues that have had fewer units than that of c, with their deficits
// relative to it.
func (t *waitQueueTable) queuesBehind(c *ChargeCall, now clock.Millis) (behind []waitQueue) {
	t.mu.Lock()
	defer t.mu.Unlock()
	_, queues, own := t.find(c, now)
	for _, q := range queues {
		if own >= 0 {
			q.deficit -= queues[own].deficit
		}
		if q.deficit > 0 {
			behind = append(behind, q)
		}
	}
	return behind
}

// find returns the key of c, its queues at now, and the index of the queue of c or -1. t.mu must be held.
func (t *waitQueueTable) find(c *ChargeCall, now clock.Millis) (key awaitedKey, queues []waitQueue, own int) {
	part := &c.charge.Parts[0]
	key = awaitedKey{part.Policy, part.Key, part.Requested.Plan}
	if all, ok := t.byKey[key]; ok {
		queues = slices.DeleteFunc(all, func(q waitQueue) bool { return q.isGone(now) })
		t.byKey[key] = queues
	}
	return key, queues, slices.IndexFunc(queues, func(q waitQueue) bool { return q.sequence == string(c.batch.SequenceId) })
}

// recordWaiting takes note of the results of calls that belong to queues.
func (r *Router) recordWaiting(calls []*ChargeCall) {
	for _, c := range calls {
		isFinal := c.err == nil && c.wait == nil
		if !isFinal || len(c.charged.Decisions) != 1 {
			continue
		}
		p, x := r.catalog.Lookup(c.firstPolicy()), &c.charged.Decisions[0]
		hasFixedWindows := p != nil && p.HasFixedWindows()
		r.waitQueues.recordDecision(c, x, hasFixedWindows && x.Limit > escrow.FloorRequests)
	}
}

// recordDecision takes note of x, the decision on c. A queue is recorded from its first denial on. hasLeasedWindows is true if the key
// has fixed windows and a limit that edges may lease.
func (t *waitQueueTable) recordDecision(c *ChargeCall, x *strategy.Decision, hasLeasedWindows bool) {
	now := c.clock
	t.mu.Lock()
	defer t.mu.Unlock()
	t.sweep(now)
	key, queues, own := t.find(c, now)
	hasRoomForKey := queues != nil || len(t.byKey) < maxAwaitedKeys
	mayAddQueue := hasRoomForKey && len(queues) < maxQueuesPerKey
	willRetry := !x.Allowed && x.RetryAfter > 0
	if isNew := own < 0 && willRetry; isNew && mayAddQueue {
		own, queues = len(queues), append(queues, waitQueue{sequence: string(c.batch.SequenceId)})
		t.byKey[key] = queues
	}
	lead := int64(0) // lead is by how many units c puts its queue ahead of all others.
	if x.Allowed {
		lead = c.charge.Parts[0].Cost
	}
	if own >= 0 {
		q := &queues[own]
		if hasLeasedWindows && len(queues) > 1 {
			q.postponeOnce(x)
		}
		q.deficit, lead = max(0, q.deficit-lead), max(0, lead-q.deficit)
		q.cost, q.roundTrip = max(1, c.waitQueue.Cost), min(clock.Millis(c.waitQueue.RoundTripMs), maxQueueRoundTrip)
		q.dueAt = now + max(min(clock.Millis(x.RetryAfter), escrow.MaxWaitPause), q.roundTrip)
	}
	for i := range queues {
		if i != own {
			queues[i].deficit = min(queues[i].deficit+lead, x.Limit)
		}
	}
}

// sweep drops the keys whose queues are all gone at now, if that is due. t.mu must be held.
func (t *waitQueueTable) sweep(now clock.Millis) {
	if t.byKey == nil {
		t.byKey = make(map[awaitedKey][]waitQueue)
	}
	if now-t.sweptAt >= queueSweepInterval {
		t.sweptAt = now
		maps.DeleteFunc(t.byKey, func(_ awaitedKey, queues []waitQueue) bool {
			return !slices.ContainsFunc(queues, func(q waitQueue) bool { return !q.isGone(now) })
		})
	}
}
