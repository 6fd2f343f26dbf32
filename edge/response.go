package edge

import (
	"cmp"
	"fmt"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/forecast"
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
	if res.ShadowPolicies == nil && e.shadowVersion() == 0 { // No policy is in shadow mode.
		e.inShadow.Store(nil)
	}
	e.applyShadowPolicies(res.ShadowPolicies)
	for i, o := range b.concurrencyKeys {
		o.applyResponse(res.Shares[i], &e.holder, rates, sent)
	}
	var disagreement error
	for i, k := range b.keys {
		if b.req.LeaseRequests[i].Leave { // The cluster has no account of this holder any more.
			k.left = true
			e.complete(k, false)
			continue
		}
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
// forecast, and schedules the next review. wire is the protobuf form of res, and has additional fields.
// sent is when the request was sent, on the edge's clock.
func (e *Edge) applyLeaseResponse(k *Key, res *escrow.LeaseResponse, wire *tkcoordv1.LeaseResponse, sent, now clock.Nanos) {
	before := k.lease.Load().Holding()
	if res.Window.Start < before.Window.Start {
		e.completeResponse(k, nil) // The response is for an earlier window than the key's lease.
		return
	}
	l := e.updateLease(k, res, wire, sent, now)
	e.updateForecast(k, now)
	k.safetyFactor = forecast.Budget{
		Limit: res.Limit, Left: res.Left, Demand: escrow.Credits(wire.Demand), Holders: wire.Holders,
	}.SafetyFactor(k.windowLeft(now), k.windowLen, e.horizon(k))
	k.limiter.applyPolicyBatch(wire.Batch)
	batch := e.batchFor(k, now)
	k.sizer.setWindowEnd(k.earnings.endAt)
	k.renewable = res.Renewable()
	e.scheduleRenewal(k, l, sent)

	// Only a region sets ClockMs.
	isFromRegion, isNewWindow := wire.ClockMs != 0, res.Window.Start != before.Window.Start
	switch granted := res.Granted > before.Granted || (isNewWindow && res.Granted > 0); {
	case res.IsRecall():
		k.renewAt = never
		// Credits that a stack has set aside are put back or used in a moment, and need another report.
		if k.hasUnsettledCredits(l) || l.Taken() > l.Used() {
			e.reportNow(k)
		}
		l.Stop()
		e.markRecalled(k, now)
		k.recalled = k.mustReport
	case granted && res.Granted < k.acked.In(res.Window).Used+k.acked.In(res.Window).Returned+k.missedInFlight:
		// The grant cannot serve the call of TryAllow for which it was requested.
		if l.Return(l.Left()-k.earned(now)) > 0 {
			e.reportNow(k)
		}
	case granted:
		k.leaseBackoff = 0
		k.denial.Store(nil)
	case !k.wantsInFlight:
	case k.hasLongWindow() && !k.nonBlocking.Load() && !isFromRegion:
		// A region takes repeated requests as the demand for an escrow.
		e.backOffLeases(k, now, maxLongLeaseBackoff)
	default:
		e.backOffLeases(k, now, maxLeaseBackoff)
	}
	floor := escrow.FloorRequests * k.typicalCost()
	ignoresFloor := k.nonBlocking.Load() || (batch != nil && !k.refills)
	mayGetMore := (res.Left > 0 && ignoresFloor) || k.estimateRemaining(l) > int64(floor)
	e.setRefillMarks(k, l.Left(), mayGetMore)
	e.scheduleReview(k, l, now)
	e.completeResponse(k, nil)
}

// updateLease applies res to the lease of k and to everything that callers see of it, and returns the
// lease. res must not be for an earlier window than the lease.
func (e *Edge) updateLease(k *Key, res *escrow.LeaseResponse, wire *tkcoordv1.LeaseResponse, sent, now clock.Nanos) *escrow.Lease {
	e.tally(k)
	k.ceiling.Store(ceilingChanging)
	old := k.lease.Load()
	l := old.Apply(*res, sent, e.rates)
	// This estimate of the window's end is too late by the response's transit time.
	k.windowEndAt = now + clock.Nanos(res.Window.End-res.Now)*clock.NanosPerMilli
	length := clock.Millis(wire.WindowMs)
	k.windowLen = clock.Nanos(cmp.Or(length, res.Window.End-res.Window.Start)) * clock.NanosPerMilli
	// Under a fair share, a tenant sees its own share as the limit, and nothing about other tenants.
	limit := cmp.Or(escrow.Credits(wire.TenantFairShare), res.Limit)
	k.reportWithin = clock.Nanos(min(max(0, clock.Millis(wire.ReportWithinMs)), escrow.MaxPendingLease)) * clock.NanosPerMilli
	k.reportBy, k.refills = sent+k.reportWithin, k.reportWithin > 0
	s := keyStatus{limit: limit, end: res.Window.End, windowEndAt: k.windowEndAt, sentAt: sent, receivedAt: now, windowLen: length}
	if k.refills { // The end of the term means nothing to callers.
		resetAfter := min(max(0, clock.Millis(wire.ResetAfterMs)), escrow.MaxPeriod)
		s.end, s.windowEndAt = res.Now+resetAfter, now+clock.Nanos(resetAfter)*clock.NanosPerMilli
		s.windowLen, s.refillTime = 0, length
	}
	status := k.limiter.internStatus(s)
	if old == nil {
		k.status.Store(status)
	}
	// The lease is published only after Apply, so that no request sees a new lease without its credits.
	e.replaceLease(k, l)
	k.status.Store(status)
	k.advanceEarnings(res.Window.End, k.windowEndAt, now)

	k.acked, k.outcomeUnknown = k.reportInFlight, false
	remaining := escrow.Credits(wire.Remaining) // After a top-up it can exceed the limit.
	if wire.TenantFairShare > 0 {
		remaining = min(remaining, limit)
	}
	r := reading{ceiling: remaining + k.acked.In(res.Window).Used, sentAt: sent, receivedAt: now}
	if !k.refills {
		r.end = res.Window.End
	}
	k.applyLeaseReading(l, r, clock.Nanos(min(max(0, clock.Millis(wire.RemainingAgeMs)), escrow.MaxPeriod))*clock.NanosPerMilli)
	return l
}

// completeResponse ends k's part in a successful exchange. p says why the cluster has refused the lease
// request, and may be nil.
func (e *Edge) completeResponse(k *Key, p *tkcoordv1.Problem) {
	k.missed.CompareAndSwap(int64(k.missedInFlight), 0)
	k.parentUnreachable.Store(p.GetReason() == tkcoordv1.Reason_REASON_PARENT_UNREACHABLE)
	e.complete(k, false)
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

// applyProblem handles a lease request for k that the cluster rejected with p. The key's requests are
// strict checks then. applyProblem returns an error if the edge and the cluster disagree about the key's
// totals, in which case the edge must start over as a new holder.
func (e *Edge) applyProblem(k *Key, p *tkcoordv1.Problem, now clock.Nanos) (disagreement error) {
	switch p.Reason {
	case tkcoordv1.Reason_REASON_OVERSPENT, tkcoordv1.Reason_REASON_BACKWARDS, tkcoordv1.Reason_REASON_FUTURE_WINDOW:
		e.requeue(k)
		return fmt.Errorf("policy %q: %s: %s", k.limiter.policy, p.Reason, p.Message)
	case tkcoordv1.Reason_REASON_UNKNOWN_POLICY:
		k.limiter.cachePolicyError(ErrUnknownPolicy, now)
	case tkcoordv1.Reason_REASON_UNSUPPORTED:
		k.limiter.strict.Store(true)
	}
	if p.Reason != tkcoordv1.Reason_REASON_NO_ESCROW {
		k.leaseBackoff = maxLeaseBackoff
	}
	k.outcomeUnknown, k.left = false, e.closing
	e.backOffLeases(k, now, maxLeaseBackoff)
	e.setRefillMarks(k, 0, false)
	e.completeResponse(k, p)
	return nil
}

// errParentUnreachable wraps ErrUnavailable, so the fail policy applies as it does when the cluster
// itself is unreachable.
var errParentUnreachable = fmt.Errorf("%w: %w", ErrUnavailable, ErrParentUnreachable)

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
