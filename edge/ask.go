package edge

import (
	"slices"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/forecast"
)

// An loopState is what the loop remembers of a key.
type loopState struct {
	demandState
	missedInFlight escrow.Credits // value of missed in the ask under way
	reportInFlight escrow.Report  // under way
	acked          escrow.Report  // the newest one that was answered
	outcomeUnknown bool           // an ask had no answer, and may have been granted
	urgent         bool           // requests wait for the ask under way
	needsCredits   bool           // the same, or few credits are left
	mustReport     bool           // ask even if nothing is needed
	noPrefetch     bool           // ask only for what requests wait for
	negligible     escrow.Credits // nobody misses so few, see keepSurplusUntil
	ttl            clock.Nanos    // of the newest answer
	schedule
}

// An demandState is what the loop expects of a key. It outlives a session.
type demandState struct {
	forecast        forecast.Demand
	hasOtherHolders bool             // the budget has other holders, by the newest answer
	safetyFactor    float64          // how much to hold, by the newest answer: see forecast.Budget
	windowLen       clock.Nanos      // of a window; 0 before the first answer
	delegation      *delegationState // nil unless the key is of a delegator
	burst           burst
	sizer           *sizer // nil unless the key learns the size of its batches
}

// Bounds of one exchange. What exceeds them goes into the next one.
const (
	maxLeaseRequests     = 4096
	maxLeaseRequestBytes = 384 << 10
	itemOverhead         = 64 // bytes of numbers and framing, about
)

// A exchangeBatch is one exchange under way.
type exchangeBatch struct {
	req         *tkcoordv1.ExchangeRequest
	keys        []*Key      // one for each ask
	linger      clock.Nanos // how long the answer may wait for other calls
	newKeys     int         // keys that are new to this edge
	bytes       int         // of the asks, about
	trafficKeys []*Key      // one for each entry of the request's traffic
	guardKeys   []*guardKey // one for each use
}

// buildExchange makes the next exchange from the keys that are queued, oldest first. It
// returns nil if there is nothing to ask. Its totals are those of now. Totals
// only grow, so they include what earlier exchanges without an answer have
// reported.
//
// Call it with mu held.
func (e *Edge) buildExchange(now clock.Nanos) *exchangeBatch {
	if until := e.replacedUntil.Load(); until != 0 {
		if int64(now) < until {
			e.rejectWaiters()
			return nil
		}
		e.reclaimID(now)
	}
	if last := e.finalReport.next(e.cfg.EdgeID); last != nil {
		return &exchangeBatch{req: last}
	}
	urgent := e.queue.urgent.Swap(false) // NB: before gather, which then finds the key that is in a hurry
	urgent = e.unpark(now) || urgent
	e.gatherKeys(now)
	e.forceExchange = e.forceExchange || !e.closing && e.untilKeepAlive(now) == 0
	reports := e.reports.hasDue()
	if !urgent && !reports && e.canDelayFlush(now) {
		return nil
	}
	e.flush = flushPlan{}
	b := &exchangeBatch{req: &tkcoordv1.ExchangeRequest{}, linger: maxLinger}
	pending := e.pending
	e.pending = nil
	e.pending = append(e.addLeaseRequests(b, pending, now), e.pending...) // take may queue some again
	if len(e.pending) == 0 && cap(pending) <= 2*maxLeaseRequests {
		clear(pending)
		e.pending = pending[:0] // keep the memory
	}
	if len(b.keys) == 0 && !e.forceExchange && !reports {
		return nil
	}
	if len(b.keys) > 0 || reports {
		riders := e.piggybackKeys
		e.piggybackKeys = nil
		e.piggybackKeys = e.addLeaseRequests(b, riders, now)
	}
	h := &e.holder
	h.Seq++
	b.req.EdgeId, b.req.Incarnation, b.req.Session, b.req.Seq = e.cfg.EdgeID, h.Incarnation, uint64(h.Session), h.Seq
	b.req.ClusterId, b.req.Generation = h.Owner, h.Generation
	if b.newKeys >= floodKeys && now-e.lastReplyAt < floodLinger {
		b.linger = max(b.linger, floodLinger)
	}
	e.addConcurrencyReports(b, now)
	if !e.forceExchange && e.consecutiveFailures == 0 {
		b.req.LingerMs = uint32(b.linger / clock.NanosPerMilli)
	}
	e.addTraffic(b, now)
	return b
}

// addLeaseRequests puts the asks about keys into a batch until it is full, and returns the keys that are left.
func (e *Edge) addLeaseRequests(b *exchangeBatch, keys []*Key, now clock.Nanos) (rest []*Key) {
	asks := make([]tkcoordv1.LeaseRequest, min(len(keys), maxLeaseRequests-len(b.keys))) // one allocation for all
	b.req.LeaseRequests, b.keys = slices.Grow(b.req.LeaseRequests, len(asks)), slices.Grow(b.keys, len(asks))
	for i, k := range keys {
		bytes := len(k.limiter.policy) + len(k.name) + itemOverhead
		if len(b.keys) >= maxLeaseRequests || b.bytes+bytes > maxLeaseRequestBytes && len(b.keys) > 0 {
			return append(rest, keys[i:]...)
		}
		b.bytes += bytes
		// NB: the state changes before the demand is read. A request that comes later
		// finds the key flying and queues it again, so no demand is lost.
		k.state.Store(stateInFlight)
		if e.fillLeaseRequest(k, now, &asks[0]) {
			b.req.LeaseRequests, asks = append(b.req.LeaseRequests, &asks[0]), asks[1:]
			l := k.lease.Load()
			if b.linger > 0 {
				b.linger = min(b.linger, e.lingerFor(k, k.currentCredits(l, l.Totals(), now), now))
			}
			b.keys = append(b.keys, k)
			if l == nil {
				b.newKeys++
			}
			continue
		}
		e.complete(k, false)
		if l := k.lease.Load(); l != nil && !k.heapHandle.Queued() {
			e.scheduleReview(k, l, now) // its review was due while it was queued
		}
	}
	return rest
}

// fillLeaseRequest fills in the ask of one key. It reports false if there is nothing to say.
func (e *Edge) fillLeaseRequest(k *Key, now clock.Nanos, a *tkcoordv1.LeaseRequest) bool {
	limit := escrow.Credits(k.limiter.limit.Load())
	awaited, largest, needsReply := k.countWaiters(limit)
	missed := escrow.Credits(k.missed.Load())
	k.missedInFlight = missed
	if limit > 0 && missed > limit {
		missed = 0 // no grant can be that large
		needsReply = true
	}
	need := min(awaited+missed, escrow.MaxCredits)

	l := k.lease.Load()
	h := l.Totals()
	used := h.Used
	h.Used = l.Taken() // credits on hold are of no use to those who need more
	low := l != nil && int64(h.Unspent()) <= k.piggybackMark.Load()
	k.urgent = need > 0 || needsReply
	k.needsCredits = k.urgent || low
	if !k.needsCredits && !k.mustReport {
		return false
	}
	e.updateForecast(k, now)
	k.forecast.ObserveRequest(max(largest, missed))
	if need > 0 {
		e.detectBurst(k, now)
	}
	batch := e.batchFor(k, now)
	stock := e.targetStock(k, now)
	if batch == nil && need == 0 && !needsReply && !k.mustReport && stock <= k.currentCredits(l, h, now) {
		k.setRefillMarks(-1, -1) // it has enough for the rest of the window
		return false
	}
	want := need
	switch {
	case k.noPrefetch || e.closing || e.isDelegator:
	case batch != nil:
		want = batch.target(need, k.currentCredits(l, h, now), low && need == 0 && !k.mustReport)
		if k.shrinksToForecast(batch) {
			want = min(want, need+stock)
		}
		if !batch.shrinkWhenScarce || !k.limiter.regional {
			need = want // all of it, also when little is left and the cluster would grant only a share
		}
	default:
		want += stock
	}
	q := escrow.Holding{Window: l.Window(), Allotment: h}.Request(need, want)
	q.Used = used
	expect := int64(k.forecast.PerWindow(k.windowLen))
	if k.burst.pause > 0 && k.noPrefetch && need == 0 && h.Unspent() == 0 {
		k.burst, expect = burst{}, 0 // so the region gives back its credits, too
	}
	if e.isDelegator {
		q, expect = k.delegatorRequest(l, now)
	}
	k.reportInFlight = q.Report
	a.Policy, a.Key, a.WindowStartMs = k.limiter.policy, k.name, int64(q.Window)
	a.Used, a.Returned, a.Need, a.Want, a.ExpectedDemand = int64(q.Used), int64(q.Returned), int64(q.Need), int64(q.Want), expect
	return true
}

// windowLeft returns how long the key's window still lasts, or the length of the next
// one if it is over; 0 before the first answer.
func (k *Key) windowLeft(now clock.Nanos) clock.Nanos {
	if now < k.windowEndAt {
		return k.windowEndAt - now
	}
	return k.windowLen
}

// complete ends the part of a key in an exchange. The key is queued again if
// requests wait for it or requeue is set.
func (e *Edge) complete(k *Key, requeue bool) {
	k.mustReport, k.noPrefetch = false, false
	at := stateHeld
	if k.lease.Load().Totals().CanForget() {
		at = stateClean
	}
	if !requeue && k.state.CompareAndSwap(stateInFlight, at) {
		return
	}
	k.state.Store(stateQueued)
	e.pending = append(e.pending, k)
}
