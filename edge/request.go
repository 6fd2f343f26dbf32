package edge

import (
	"slices"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/forecast"
)

// loopState is the state that the exchange loop keeps for one key. Edge.mu guards it.
type loopState struct {
	demandState
	// missedInFlight is the size, in credits, of the largest missed request that the lease request
	// in flight covers. It is copied from Key.missed when that lease request is built.
	missedInFlight escrow.Credits
	// reportInFlight has the totals that the lease request in flight reports.
	reportInFlight escrow.Report
	// acked has the latest totals that the cluster has acknowledged.
	acked escrow.Report
	// outcomeUnknown is true if a lease request got no response, so the cluster may have granted
	// credits that the edge does not know of.
	outcomeUnknown bool
	// urgent is true if callers are waiting for the lease request in flight, or if that lease
	// request covers an earlier request, such as a TryAllow, that found too few credits.
	urgent bool
	// needsCredits is true if the lease request in flight is urgent, or was sent because the key is
	// low on credits.
	needsCredits bool
	// mustReport makes the key send a lease request even if it needs no credits, to report its
	// totals or renew its lease.
	mustReport bool
	// noPrefetch limits the next lease request to the credits that waiting callers and Key.missed
	// need.
	noPrefetch bool
	// negligible is the number of credits that the key may hold unused, because so few make no
	// difference to other edges. See keepSurplusUntil.
	negligible escrow.Credits
	// ttl is the lease TTL in the cluster's latest response for the key.
	ttl clock.Nanos
	schedule
}

// demandState holds what the loop has learned about the demand for a key. Unlike the rest of
// loopState, it is kept when the edge starts a new session.
type demandState struct {
	forecast forecast.Demand
	// hasOtherHolders is true if the cluster's latest response counted more than one holder of the
	// budget.
	hasOtherHolders bool
	// safetyFactor is how many standard deviations of its demand the key may hold beyond the
	// forecast. It is positive if the latest response showed that credits are plentiful, and
	// negative if they are scarce. forecast.Budget computes it.
	safetyFactor float64
	// windowLen is the length of the window in the latest lease response, or 0 before the first
	// one.
	windowLen clock.Nanos
	// delegation is the extra state of a delegator's key. It is nil in an ordinary edge.
	delegation *delegationState
	burst      burst
	// sizer learns the key's batch size. It is nil unless Batch.EOQ is set.
	sizer *sizer
}

// These constants bound the lease requests in one exchange. Keys that do not fit wait for the next
// exchange.
const (
	maxLeaseRequests     = 4096
	maxLeaseRequestBytes = 384 << 10
	// itemOverhead is the approximate encoded size, in bytes, of one entry of an exchange without
	// its policy name and key.
	itemOverhead = 64
)

// An exchangeBatch is one exchange in flight: the request, and the keys that its entries belong to.
type exchangeBatch struct {
	req *tkcoordv1.ExchangeRequest
	// keys has the key of each lease request in req, in the same order.
	keys []*Key
	// linger is how long the leader may delay this exchange in order to commit it together with
	// others.
	linger clock.Nanos
	// newKeys counts the keys in the batch that have no lease yet.
	newKeys int
	// bytes is the approximate encoded size of the lease requests.
	bytes int
	// trafficKeys has the key of each entry of req.Traffic, in the same order.
	trafficKeys []*Key
	// guardKeys has the guard key of each concurrency report in req, in the same order.
	guardKeys []*guardKey
}

// buildExchange builds the next exchange from the queued keys, oldest first, and from the
// concurrency and traffic reports that are due. After a cluster recovery, the final report is sent
// before any of those. The result is nil if nothing needs to be sent yet, or while another process
// has the EdgeID.
//
// The exchange reports each key's current totals. Totals only grow, so they cover anything that an
// earlier, failed exchange reported.
//
// e.mu must be held.
func (e *Edge) buildExchange(now clock.Nanos) *exchangeBatch {
	if until := e.replacedUntil.Load(); until != 0 {
		if int64(now) < until {
			e.rejectWaiters()
			return nil
		}
		e.reclaimID(now)
	}
	if finalReq := e.finalReport.next(e.cfg.EdgeID); finalReq != nil {
		return &exchangeBatch{req: finalReq}
	}
	// Read queue.urgent before calling gatherKeys. Callers queue a key before they set that flag,
	// so gatherKeys is sure to find the key for which it was set.
	urgent := e.queue.urgent.Swap(false)
	urgent = e.queueParentRetries(now) || urgent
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
	// addLeaseRequests may itself append keys to e.pending.
	e.pending = append(e.addLeaseRequests(b, pending, now), e.pending...)
	if len(e.pending) == 0 && cap(pending) <= 2*maxLeaseRequests {
		clear(pending)
		e.pending = pending[:0] // Reuse the backing array.
	}
	if len(b.keys) == 0 && !e.forceExchange && !reports {
		return nil
	}
	if len(b.keys) > 0 || reports {
		piggybacking := e.piggybackKeys
		e.piggybackKeys = nil
		e.piggybackKeys = e.addLeaseRequests(b, piggybacking, now)
	}
	h := &e.holder
	h.Seq++
	b.req.EdgeId, b.req.Incarnation, b.req.Session, b.req.Seq = e.cfg.EdgeID, h.Incarnation, uint64(h.Session), h.Seq
	b.req.ClusterId, b.req.Generation = h.Owner, h.Generation
	// Slow down back-to-back exchanges for new keys, so that they do not flood the cluster's log.
	if b.newKeys >= minNewKeysToLinger && now-e.lastReplyAt < newKeysLinger {
		b.linger = max(b.linger, newKeysLinger)
	}
	e.addConcurrencyReports(b, now)
	if !e.forceExchange && e.consecutiveFailures == 0 {
		b.req.LingerMs = uint32(b.linger / clock.NanosPerMilli)
	}
	e.addTraffic(b, now)
	return b
}

// addLeaseRequests adds a lease request to b for each of keys that has something to request or
// report, until b is full. It returns the keys that did not fit.
func (e *Edge) addLeaseRequests(b *exchangeBatch, keys []*Key, now clock.Nanos) (rest []*Key) {
	// Allocate all lease requests at once.
	requests := make([]tkcoordv1.LeaseRequest, min(len(keys), maxLeaseRequests-len(b.keys)))
	b.req.LeaseRequests, b.keys = slices.Grow(b.req.LeaseRequests, len(requests)), slices.Grow(b.keys, len(requests))
	for i, k := range keys {
		bytes := len(k.limiter.policy) + len(k.name) + itemOverhead
		if len(b.keys) >= maxLeaseRequests || b.bytes+bytes > maxLeaseRequestBytes && len(b.keys) > 0 {
			return append(rest, keys[i:]...)
		}
		b.bytes += bytes
		// Change the key's state before reading its demand. A caller that arrives later finds the
		// key in stateInFlight and queues it again, so no demand is lost.
		k.state.Store(stateInFlight)
		if e.fillLeaseRequest(k, now, &requests[0]) {
			b.req.LeaseRequests, requests = append(b.req.LeaseRequests, &requests[0]), requests[1:]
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
			// The key's review came due while it was queued, so schedule a new one.
			e.scheduleReview(k, l, now)
		}
	}
	return rest
}

// fillLeaseRequest fills in req, the lease request for k, with the key's totals and the credits
// that it needs and wants. It returns false if k has nothing to request or report.
func (e *Edge) fillLeaseRequest(k *Key, now clock.Nanos, req *tkcoordv1.LeaseRequest) bool {
	limit := escrow.Credits(k.limiter.limit.Load())
	awaited, largest, needsReply := k.countWaiters(limit)
	missed := escrow.Credits(k.missed.Load())
	k.missedInFlight = missed
	if limit > 0 && missed > limit {
		missed = 0 // No grant can exceed the limit, so request no credits for this miss.
		needsReply = true
	}
	need := min(awaited+missed, escrow.MaxCredits)

	l := k.lease.Load()
	h := l.Totals()
	used := h.Used
	// Count credits that CheckAll has on hold as used, because they cannot serve other requests.
	h.Used = l.Taken()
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
		// The key already holds its target stock, so disable refills.
		k.setRefillMarks(-1, -1)
		return false
	}
	want := need
	switch {
	case k.noPrefetch || e.closing || e.isDelegator:
		// Prefetch nothing.
	case batch != nil:
		want = batch.target(need, k.currentCredits(l, h, now), low && need == 0 && !k.mustReport)
		if k.shrinksToForecast(batch) {
			want = min(want, need+stock)
		}
		if !batch.shrinkWhenScarce || !k.limiter.regional {
			// Declare the whole batch as needed. Otherwise the cluster would grant only part of it
			// when the budget is low.
			need = want
		}
	default:
		want += stock
	}
	q := escrow.Holding{Window: l.Window(), Allotment: h}.Request(need, want)
	q.Used = used
	expect := int64(k.forecast.PerWindow(k.windowLen))
	if k.burst.pause > 0 && k.noPrefetch && need == 0 && h.Unspent() == 0 {
		// The burst is over. Reporting no expected demand makes the region return its credits too.
		k.burst, expect = burst{}, 0
	}
	if e.isDelegator {
		q, expect = k.delegatorRequest(l, now)
	}
	k.reportInFlight = q.Report
	req.Policy, req.Key, req.WindowStartMs = k.limiter.policy, k.name, int64(q.Window)
	req.Used, req.Returned, req.Need, req.Want, req.ExpectedDemand = int64(q.Used), int64(q.Returned), int64(q.Need), int64(q.Want), expect
	return true
}

// windowLeft returns the estimated time until the key's window ends. If the window has already
// ended, it returns the length of a whole window. It returns 0 before the first response.
func (k *Key) windowLeft(now clock.Nanos) clock.Nanos {
	if now < k.windowEndAt {
		return k.windowEndAt - now
	}
	return k.windowLen
}

// complete ends k's part in an exchange. It queues k again if requeue is set, or if a caller
// enqueued k during the exchange. Otherwise k goes to stateHeld or stateClean.
func (e *Edge) complete(k *Key, requeue bool) {
	k.mustReport, k.noPrefetch = false, false
	next := stateHeld
	if k.lease.Load().Totals().CanForget() {
		next = stateClean
	}
	if !requeue && k.state.CompareAndSwap(stateInFlight, next) {
		return
	}
	k.state.Store(stateQueued)
	e.pending = append(e.pending, k)
}
