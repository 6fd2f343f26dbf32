package edge

import (
	"slices"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/forecast"
)

// loopState is the state that the exchange loop keeps for one key. Edge.mu guards it.
type loopState struct {
	demandState
	// missedInFlight is the value of Key.missed that the lease request in flight covers.
	missedInFlight escrow.Credits
	// reportInFlight has the totals that the latest lease request reports, and acked has the latest
	// totals that the cluster has acknowledged.
	reportInFlight, acked escrow.Report
	// wantsInFlight is true if the latest lease request asks for credits.
	wantsInFlight bool
	// outcomeUnknown is true if such a request got no response, so the cluster may have granted credits
	// that the edge does not know of.
	outcomeUnknown bool
	// mustReport makes the key send a lease request even if it needs no credits, to report its totals
	// or renew its lease. If urgent is true, the leader must not delay that request.
	mustReport, urgent bool
	// recalled makes the key return all of its credits with its next lease request.
	recalled bool
	// left is true once the cluster has acknowledged that this holder leaves the budget.
	left bool
	// basis is the reading from which the key's remaining units are estimated. readingsLag is true if the
	// latest lease response has come from a region, which may also decide the key's strict checks.
	basis       reading
	readingsLag bool
	schedule
}

// demandState holds what the loop has learned about the demand for a key. Unlike the rest of
// loopState, it is kept when the edge starts a new session.
type demandState struct {
	forecast forecast.Demand
	earnings earnings
	// meanCost is a moving average of the cost of the key's requests, or 0 before the first one.
	meanCost float64
	// activeAt is when the key was last known to be in use, on the edge's clock.
	activeAt clock.Nanos
	// safetyFactor is how many standard deviations of its demand the key may hold beyond the
	// forecast. It is positive if the latest response showed that credits are plentiful, and
	// negative if they are scarce. forecast.Budget computes it.
	safetyFactor float64
	// windowLen is the length of the key's window, or 0 if it is unknown. If refills is true, the key's
	// strategy has no fixed windows, and windowLen is its refill time; see refill.go.
	windowLen clock.Nanos
	refills   bool
	// leaseBackoff is the length of the latest pause between lease requests, or 0 after a grant.
	leaseBackoff clock.Nanos
	// pinned is true while the key is counted in Edge.pinnedKeys.
	pinned bool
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
	// bytes is the approximate encoded size of the lease requests.
	bytes int
	// trafficKeys has the key of each entry of req.Traffic, in the same order.
	trafficKeys []*Key
	// concurrencyKeys has the concurrency key of each concurrency report in req, in the same order.
	concurrencyKeys []*concurrencyKey
}

// buildExchange builds the next exchange from the queued keys, oldest first, and from the
// concurrency and traffic reports that are due. The result is nil if nothing needs to be sent yet,
// or while another process has the EdgeID.
//
// The exchange reports each key's current totals. Totals only grow, so they cover anything that an
// earlier, failed exchange reported.
//
// e.mu must be held.
func (e *Edge) buildExchange(now clock.Nanos) *exchangeBatch {
	if until := e.replacedUntil.Load(); until != 0 {
		if int64(now) < until {
			return nil
		}
		e.reclaimID(now)
	}
	// Read queue.urgent before calling gatherKeys. Callers queue a key before they set that flag,
	// so gatherKeys is sure to find the key for which it was set.
	urgent := e.queue.urgent.Swap(false)
	e.gatherKeys(now)
	if !e.forceExchange && !e.closing {
		e.forceExchange = min(e.untilKeepAlive(now), e.untilDenialReport(now)) == 0
	}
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
	b.req.ClusterId, b.req.Generation, b.req.ShadowVersion = h.Owner, h.Generation, e.shadowVersion()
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
		isTooLarge := len(b.keys) > 0 && b.bytes+bytes > maxLeaseRequestBytes // The first key always fits.
		if len(b.keys) >= maxLeaseRequests || isTooLarge {
			return append(rest, keys[i:]...)
		}
		b.bytes += bytes
		// Change the key's state before reading its demand. A caller that arrives later finds the
		// key in stateInFlight and queues it again, so no demand is lost.
		k.state.Store(stateInFlight)
		if e.fillLeaseRequest(k, now, &requests[0]) {
			b.req.LeaseRequests, requests = append(b.req.LeaseRequests, &requests[0]), requests[1:]
			if b.linger > 0 {
				b.linger = min(b.linger, e.lingerFor(k, now))
			}
			b.keys, k.urgent = append(b.keys, k), false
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
	l := k.lease.Load()
	if k.recalled && l != nil {
		l.Return(escrow.MaxCredits)
	}
	q := e.leaseRequest(k, l, now)
	req.ExpectedDemand, req.TypicalCost = int64(k.forecast.PerWindow(k.windowLen)), int64(k.typicalCost())
	// A home serves checks with short deadlines, but TryAllow and a Batch need credits.
	// NB: nonBlocking is read first, because markTried sets it last.
	hasShortDeadlines := k.nonBlocking.Load() && !k.isTried.Load()
	req.AcceptsHome = hasShortDeadlines && !k.hasBatch()
	if k.windowLen == 0 {
		req.ExpectedDemand = int64(k.earnings.current)
	}
	isRequested := q.Want != 0 || k.mustReport
	if !isRequested && !k.needsRenewal(now) && !k.owesFinalReport(now) {
		k.missed.CompareAndSwap(int64(k.missedInFlight), 0)
		// Lower the marks, so that the key looks at its demand again when it has fewer credits.
		e.setRefillMarks(k, k.currentCredits(now), k.lowWater.Load() >= 0)
		return false
	}
	k.reportInFlight, k.wantsInFlight = q.Report, q.Want > 0
	k.mustReport, k.recalled = false, false
	req.Policy, req.Key, req.WindowStartMs = k.limiter.policy, k.name, int64(q.Window)
	req.Used, req.Returned, req.Need, req.Want = int64(q.Used), int64(q.Returned), int64(q.Need), int64(q.Want)
	// After an unknown outcome, the cluster may have granted more credits than l has.
	req.Leave = e.closing && !k.outcomeUnknown && q.Used+q.Returned == l.Totals().Granted
	return true
}

// leaseRequest returns the lease request for a key, whose lease l may be nil.
func (e *Edge) leaseRequest(k *Key, l *escrow.Lease, now clock.Nanos) escrow.LeaseRequest {
	k.noteActivity(now)
	e.updateForecast(k, now)
	k.missedInFlight = escrow.Credits(k.missed.Load())
	if k.missedInFlight > 0 {
		k.observeCost(int64(k.missedInFlight))
		k.urgent = true
	}
	// Callers spend credits concurrently, so the size and the request must come from the same totals.
	h, held := l.Holding(), escrow.Credits(0)
	if k.hasCurrentLease(now) {
		held = h.Unspent()
	}
	need, want := e.leaseSize(k, held, now)
	if k.recalled {
		need, want = 0, 0
	}
	return h.Request(need, want)
}

// leaseInWindow returns the key's lease, or nil if the key has none or its window has ended at now.
func (k *Key) leaseInWindow(now clock.Nanos) *escrow.Lease {
	if now >= k.windowEndAt {
		return nil
	}
	return k.lease.Load()
}

// hasCurrentLease reports whether the key's lease appears to belong to the cluster's current window.
func (k *Key) hasCurrentLease(now clock.Nanos) bool {
	l := k.leaseInWindow(now)
	if l == nil {
		return false
	}
	return k.renewable || !l.Expired(now)
}

// currentCredits returns the unspent credits of the key that belong to the cluster's current window.
func (k *Key) currentCredits(now clock.Nanos) escrow.Credits {
	if !k.hasCurrentLease(now) {
		return 0
	}
	return k.lease.Load().Left()
}

// needsRenewal reports whether the key is in use, and has credits that it can spend only after a renewal.
func (k *Key) needsRenewal(now clock.Nanos) bool {
	hasExpiredCredits := k.currentCredits(now) > 0 && k.held(now) == 0
	return hasExpiredCredits && !k.isIdle(now) && !k.isBackingOff(now)
}

// windowLeft returns the estimated time until the key's window ends. If the window has already
// ended, it returns the length of a whole window, or 0 if that is unknown. For a key that refills,
// it returns how far ahead a lease should last.
func (k *Key) windowLeft(now clock.Nanos) clock.Nanos {
	if k.refills {
		return min(k.windowLen, clock.Nanos(escrow.MaxPendingLease)*clock.NanosPerMilli)
	}
	if now < k.earnings.endAt {
		return k.earnings.endAt - now
	}
	return k.windowLen
}

// complete ends k's part in an exchange. It queues k again if requeue is set, or if a caller
// enqueued k during the exchange. Otherwise k goes to stateHeld or stateClean.
func (e *Edge) complete(k *Key, requeue bool) {
	next := stateHeld
	if k.lease.Load().Totals().CanForget() {
		next = stateClean
	}
	e.setPinned(k, next == stateHeld)
	if !requeue && k.state.CompareAndSwap(stateInFlight, next) {
		return
	}
	k.state.Store(stateQueued)
	e.pending = append(e.pending, k)
}
