package edge

import (
	"fmt"
	"math"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/forecast"
	"github.com/tkcoord/tkcoord/internal/mutant"
)

const (
	// A key that was denied credits caches the denial, but requests credits again before the window
	// ends, because other edges may return some. The base cache time is 1/denyCacheDivisor of the
	// rest of the window, and at most maxDenyCacheBase. It is multiplied by one plus the number of
	// lease requests in the window that got less than they needed, so the edges retry less often as
	// such refusals accumulate.
	denyCacheDivisor = 32
	maxDenyCacheBase = clock.Nanos(250 * time.Millisecond)
	// errorCacheTTL is the longest time for which a key repeats an error from the cluster, or a
	// denial under a strict policy, without sending a new request.
	errorCacheTTL = time.Second
	// partialGrantHold is how long a key keeps a grant that was too small for its waiting requests.
	// Smaller requests can use the credits in that time; afterwards the excess is returned.
	partialGrantHold = 20 * time.Millisecond
)

// applyResponse applies the cluster's response to the exchange b, which was sent at time sent on
// the edge's clock. e.mu must be held.
func (e *Edge) applyResponse(b *exchangeBatch, res *tkcoordv1.ExchangeResponse, sent, now clock.Nanos) error {
	// The cluster's bounds on clock error are fixed at bootstrap. An edge that assumed tighter
	// bounds could spend expired credits and exceed the limit, so it uses the wider ones.
	rates := e.rates.Widest(clock.Rates{Drift: clock.PPM(res.DriftPpm), Slew: clock.PPM(res.SlewPpm)})
	if err := rates.Validate(); err != nil {
		return fmt.Errorf("clock rates of the cluster: %w", err)
	}
	if e.holder.Owner == "" {
		e.log.Debug("bound to the first cluster that responded", "cluster", res.ClusterId)
	}
	if err := e.holder.Apply(holderOf(res)); err != nil {
		return err
	}
	e.rates = rates
	e.grid.observe(clock.Millis(res.ClockMs), now)
	e.forceExchange = false
	e.exchanges++
	e.ackTraffic(b, now)
	e.leaseRequests += uint64(len(b.keys))
	e.applyPolicyVersion(res.PolicyVersion)
	for i, o := range b.guardKeys {
		o.applyResponse(res.Shares[i], &e.holder, rates, sent)
	}
	var disagreement error
	for i, k := range b.keys {
		if p := res.LeaseResponses[i].GetProblem(); p != nil {
			if err := e.applyProblem(k, p, now); err != nil {
				disagreement = err
			}
			continue
		}
		a := decodeLeaseResponse(new(escrow.LeaseResponse), res.LeaseResponses[i], res)
		if l := k.lease.Load(); a.Granted < l.Totals().Granted && l.Holding().ConflictsWith(*a) {
			disagreement = fmt.Errorf("policy %q: %d granted in %v, and %d before",
				k.limiter.policy, a.Granted, l.Window(), l.Totals().Granted)
			e.requeue(k)
			continue
		}
		e.applyLeaseResponse(k, a, res.LeaseResponses[i], sent, now)
	}
	if disagreement != nil {
		e.log.Error("the cluster's totals differ from this edge's: starting over as a new holder", "err", disagreement)
		e.startOver()
	}
	return nil
}

// applyLeaseResponse applies the cluster's response for one key: it updates the lease and the key's
// forecast, wakes the waiting requests, and schedules the next review. wire is the protobuf form of
// res, and has additional fields. sent is when the request was sent, on the edge's clock.
func (e *Edge) applyLeaseResponse(k *Key, res *escrow.LeaseResponse, wire *tkcoordv1.LeaseResponse, sent, now clock.Nanos) {
	l := k.lease.Load().Apply(*res, sent, e.rates)
	if l == nil {
		e.complete(k, k.wake(nil, 0)) // The response is for an earlier window than the key's lease.
		return
	}
	k.acked, k.outcomeUnknown = k.reportInFlight, false
	if mutant.Active(mutant.ReturnEarly) && k.acked.Window == l.Window().Start {
		l.Return(k.acked.Returned - l.Holding().Returned)
	}
	// The lease is published only after Apply, so that no request sees a new lease without its
	// credits.
	e.replaceLease(k, l)

	// This estimate of the window's end is too late by the response's transit time.
	k.windowEndAt = now + clock.Nanos(res.Window.End-res.Now)*clock.NanosPerMilli
	partial, length := wire.RetryAfterMs > 0, clock.Millis(wire.WindowMs)
	storeIfChanged(&k.limiter.limit, int64(res.Limit))
	limit, left := res.Limit, res.Left
	if wire.TenantShare > 0 {
		// Under fairEscrow a tenant sees its own share as the limit, and nothing about other
		// tenants.
		limit, left = escrow.Credits(wire.TenantShare), escrow.Credits(wire.TenantAvailable)
	}
	k.grantable.Store(int64(left))
	k.status.Store(k.limiter.internStatus(partial, limit, res.Window.End, length, k.windowEndAt, now))
	k.windowLen = clock.Nanos(length) * clock.NanosPerMilli
	if length == 0 {
		k.windowLen = clock.Nanos(res.Window.End-res.Window.Start) * clock.NanosPerMilli
	}
	if x := k.delegation; x != nil {
		x.others, x.holders = max(0, wire.Demand-min(x.sentExpect, wire.Limit)), wire.Holders
	}
	e.updateForecast(k, now)
	k.safetyFactor = forecast.Budget{
		Limit: res.Limit, Left: res.Left, Demand: escrow.Credits(wire.Demand), Holders: wire.Holders,
	}.SafetyFactor(k.windowLeft(now), k.windowLen, e.horizon(k))
	k.hasOtherHolders, k.limiter.regional = wire.Holders > 1, wire.ClockMs != 0
	k.ttl = clock.Nanos(res.TTL) * clock.NanosPerMilli
	k.negligible = 0
	if k.safetyFactor > 0 && !partial && k.limiter.batch.Load() == nil {
		k.negligible = res.Left / escrow.Credits(negligibleDivisor*max(wire.Holders, 1))
	}
	e.cacheDenial(k, partial, wire.Refusals, now)
	if k.missedInFlight > 0 {
		k.missed.CompareAndSwap(int64(k.missedInFlight), 0)
	}
	target, low := escrow.Credits(0), e.lowWater(k, l.Left(), res.Left)
	if partial {
		target = e.targetStock(k, now)
	}
	k.limiter.applyPolicyBatch(wire.Batch)
	if b := e.batchFor(k, now); b != nil {
		target, low = b.maxHeld(), b.lowWater(res.Left)
		if k.urgent && l.Left() > 0 {
			k.recordFill(b, now)
		}
	}
	k.sizer.setWindowEnd(k.windowEndAt)
	k.setRefillMarks(low, max(low, e.piggybackMark(k, l.Left(), res.Left)))

	k.renewable = res.Renewable()
	e.scheduleRenewal(k, l, sent, k.renewable)
	recalled := false
	if res.IsRecall() {
		// Stop returns the unspent credits, so that the cluster can grant them again.
		recalled = l.Stop() > 0
		k.renewAt = never
	}
	k.returnAt = 0
	if partial && l.Left() > target {
		k.returnAt = now + clock.Nanos(partialGrantHold)
	}
	ready := l.Left()
	if l.Expired(now) {
		// The lease expired while the response was in transit, so later waiters need another
		// exchange.
		ready = 0
	}
	if rest := wire.Shortfall; rest != nil && rest.Reason != tkcoordv1.Reason_REASON_PENDING {
		k.cacheError(rest, now)
	}
	pending := wire.Shortfall.GetReason() == tkcoordv1.Reason_REASON_PENDING
	// If the region is still waiting for credits from its parent, a delegator does not wake its
	// waiters, so that they get those credits too.
	others := e.isDelegator && pending || k.wake(nil, ready)
	e.scheduleAfterResponse(k, l, now)
	if pending {
		k.mustReport, k.noPrefetch = false, false
		e.scheduleParentRetry(k, wire.Shortfall, now)
		return
	}
	e.complete(k, others || recalled)
	k.mustReport = recalled
}

// replaceLease makes l, which may be nil, the lease of k, unless it already is. It stops the old
// lease, so that no more of its credits are spent, and adds its used credits to the statistics.
func (e *Edge) replaceLease(k *Key, l *escrow.Lease) {
	if k.lease.Load() == l {
		return
	}
	old := k.lease.Swap(l)
	if old == nil {
		return
	}
	old.Stop()
	used := old.Used()
	e.tallyUsed(k, used)
	k.tallied = 0
	k.limiter.spent += used
	k.usedSeen -= used // Make usedSeen relative to the new lease, whose totals start at 0.
}

// cacheDenial sets the time until which k denies requests that find no credits without contacting
// the cluster. partial is true if the cluster granted less than k needed; if it is false, the
// cached denial is cleared. refusals is the number of lease requests from all edges that got less
// than they needed in this window.
func (e *Edge) cacheDenial(k *Key, partial bool, refusals int64, now clock.Nanos) {
	if !partial {
		storeIfChanged(&k.denyCachedUntil, 0)
		return
	}
	d := min((k.windowEndAt-now)/denyCacheDivisor, maxDenyCacheBase) * clock.Nanos(1+min(max(0, refusals), 1<<20))
	k.denyCachedUntil.Store(int64(min(now+max(e.jitter(time.Duration(d)), 2*e.rtt), k.windowEndAt)))
}

// jitter returns a random duration between d/2 and d.
func (e *Edge) jitter(d time.Duration) clock.Nanos {
	return clock.Nanos(d/2 + time.Duration(e.randN(int64(d/2+1))))
}

// applyProblem handles a lease request for k that the cluster rejected with p. It returns an error
// if the edge and the cluster disagree about the key's totals, in which case the edge must start
// over as a new holder.
func (e *Edge) applyProblem(k *Key, p *tkcoordv1.Problem, now clock.Nanos) (disagreement error) {
	switch p.Reason {
	case tkcoordv1.Reason_REASON_PENDING:
		e.scheduleParentRetry(k, p, now)
		return nil
	case tkcoordv1.Reason_REASON_UNKNOWN_POLICY:
		if k.limiter.unknownUntil.Swap(int64(now+e.jitter(errorCacheTTL))) == 0 {
			e.log.Warn("unknown policy", "policy", k.limiter.policy)
		}
	case tkcoordv1.Reason_REASON_UNSUPPORTED:
		if e.decider != nil {
			// The policy cannot be leased. The woken waiters send their requests to the cluster.
			if !k.limiter.strict.Swap(true) {
				e.log.Info("this policy cannot be leased: each request is sent to the cluster",
					"policy", k.limiter.policy)
			}
			k.outcomeUnknown = false
			k.status.Store(nil)
			k.missed.CompareAndSwap(int64(k.missedInFlight), 0)
			k.setRefillMarks(-1, -1)
			e.complete(k, k.wake(nil, math.MaxInt64))
			return nil
		}
	case tkcoordv1.Reason_REASON_OVERSPENT, tkcoordv1.Reason_REASON_BACKWARDS, tkcoordv1.Reason_REASON_FUTURE_WINDOW:
		disagreement = fmt.Errorf("policy %q: %s: %s", k.limiter.policy, p.Reason, p.Message)
	}
	if disagreement == nil {
		k.outcomeUnknown = false
		k.cacheError(p, now)
		e.complete(k, k.wake(nil, 0))
		return nil
	}
	e.requeue(k)
	return disagreement
}

// cacheError makes requests for k that find no credits fail with the error for p, for up to
// errorCacheTTL.
func (k *Key) cacheError(p *tkcoordv1.Problem, now clock.Nanos) {
	k.status.Store(&keyStatus{err: fmt.Errorf("%s: %w", p.Message, errorOf(p.Reason)), receivedAt: now})
	k.denyCachedUntil.Store(int64(now + k.edge.jitter(errorCacheTTL)))
	k.missed.CompareAndSwap(int64(k.missedInFlight), 0)
	k.setRefillMarks(-1, -1)
}

// errorOf returns the error of this package that corresponds to a reason sent by the cluster, or
// ErrRefused if there is none.
func errorOf(r tkcoordv1.Reason) error {
	switch r {
	case tkcoordv1.Reason_REASON_UNKNOWN_POLICY:
		return ErrUnknownPolicy
	case tkcoordv1.Reason_REASON_INVALID:
		return ErrInvalid
	case tkcoordv1.Reason_REASON_EXHAUSTED:
		return ErrExhausted
	case tkcoordv1.Reason_REASON_UNSUPPORTED:
		return ErrUnsupported
	case tkcoordv1.Reason_REASON_PARENT_UNREACHABLE:
		return errParentUnreachable
	}
	return ErrRefused
}
