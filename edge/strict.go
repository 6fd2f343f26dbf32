package edge

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A request that the edge cannot decide from its credits is a strict check: the cluster decides it.
// The edge counts an admission towards the key's lease (see earn.go), and caches a denial (see
// denial.go).

// checkAtCluster sends the whole stack to the cluster as one check, and records each part's
// decision.
func (s stack) checkAtCluster(ctx context.Context, e *Edge) {
	if e.decider == nil {
		s.applyResult(nil, fmt.Errorf("an edge without connections makes no strict checks: %w", ErrRefused), 0)
		return
	}
	e.undoer.beginRequest()
	defer e.undoer.endRequest()
	call, sentAt := &item{wantsReceipt: true}, e.now()
	call.charge.Parts, call.charge.Undoable = s.toProto(), s[0].undoable != nil
	call.charge.WaitMs, call.streak = e.defaultWaitMillis(), &s[0].Limiter.failures
	e.decider.submit(ctx, call)
	res, err := e.decider.wait(ctx, call)
	if err == nil {
		res, err = s.awaitTurn(ctx, call, res)
	}
	s.applyResult(res, err, sentAt)
	s.keepOrUndoCharge(e, call.receipt)
}

// keepOrUndoCharge undoes the request, which has its decisions, unless it is admitted. r may be nil.
func (s stack) keepOrUndoCharge(e *Edge, r *receipt) {
	if r == nil {
		return
	}
	c := &s[s.binding()]
	if c.undoable != nil && c.Allowed && c.err == nil {
		c.undoable.receipt.Store(r)
	} else {
		e.undoer.keepOrUndo(r, c.Allowed)
	}
}

// toProto returns the parts of the stack as those of a charge.
func (s stack) toProto() []*tkcoordv1.ChargePart {
	parts := make([]*tkcoordv1.ChargePart, len(s))
	for i := range s {
		parts[i] = &tkcoordv1.ChargePart{Policy: s[i].Limiter.policy, Cost: s[i].Cost, Plan: s[i].Plan}
		parts[i].Key, parts[i].Shortened = sentKey(s[i].callersKey)
	}
	return parts
}

// applyResult records the result or the error of the stack's strict check, which was sent at sentAt
// on the edge's clock.
func (s stack) applyResult(res *tkcoordv1.BatchResult, err error, sentAt clock.Nanos) {
	e, parts := s[0].Limiter.edge, res.GetResponse().PartDecisions()
	if err == nil && len(parts) != len(s) {
		err = fmt.Errorf("the node decided %d of %d parts: %w", len(parts), len(s), ErrUnsupported)
	}
	if err != nil {
		if len(s) == 1 { // With several parts, the edge does not know which policy has caused the error.
			s[0].Limiter.cachePolicyError(err, e.now())
		}
		earns := errors.Is(err, ErrDeadlineTooSoon) && !slices.ContainsFunc(s, func(c charge) bool { return c.Plan != "" })
		for i := range s {
			s[i].fail(err)
			if earns {
				s[i].Limiter.recordShortDeadline(s[i].Key, s[i].Cost)
			}
		}
		return
	}
	for i := range s {
		s[i].Decision = s[i].Limiter.decodeDecision(res.Response, i, parts[i])
	}
	s.recordDecisions(earliestDecisionAt(res, sentAt), !res.NoCache)
}

// earliestDecisionAt returns the earliest time, on the edge's clock, at which the log can have made
// the decision in res, given that the request was sent at sentAt. A node may have repeated an older
// denial.
func earliestDecisionAt(res *tkcoordv1.BatchResult, sentAt clock.Nanos) clock.Nanos {
	return sentAt - clock.Nanos(res.CacheAgeMs)*clock.NanosPerMilli
}

// decodeDecision converts d, the decision on part i of res. It also records what res says about the
// part's policy.
func (l *Limiter) decodeDecision(res *tkcoordv1.ChargeResponse, i int, d *throttlekitv1.Decision) Decision {
	window := l.windowMillis.Load()
	if i < len(res.Policies) {
		isOverLimit := !d.GetAllowed() && strategy.PropertiesOf(Reason(d.GetReason())).LimitReached
		window = res.Policies[i].DescribedWindowMs(isOverLimit, d.GetFallback(), d.GetWindow())
		storeIfChanged(&l.windowMillis, res.Policies[i].GetWindowMs())
		storeIfChanged(&l.refillMillis, min(res.Policies[i].GetRefillMs(), int64(escrow.MaxPeriod)))
		setFlag(&l.strict, !res.Policies[i].GetLeasable())
	}
	now := res.ClockMs
	if now == 0 {
		now = int64(l.edge.grid.clusterTime(l.edge.now()))
	}
	duration := func(ms int64) time.Duration {
		return time.Duration(min(max(0, ms), int64(maxDuration/time.Millisecond))) * time.Millisecond
	}
	return Decision{
		Allowed: d.GetAllowed(), Reason: Reason(d.GetReason()), Limit: d.GetLimit(), Remaining: d.TrueRemaining(),
		ResetAt: timeOfMillis(d.GetResetAt()), ResetAfter: duration(d.GetResetAt() - now), RetryAfter: duration(d.TrueRetryAfterMs()),
		Window: duration(window), WindowName: d.GetWindow(), Source: FromExchange, Shadow: d.GetShadow(), Unenforced: d.GetUnenforced(),
		RemainingIsEstimate: d.GetRemainingIsEstimate(), Fallback: d.GetFallback(), FromBalance: d.GetFromBalance(),
		ChargedAt: timeOfMillis(d.GetChargedAtMs()),
	}
}

// maxDuration bounds the durations in a Decision, so that adding one to the edge's clock cannot
// overflow.
const maxDuration = 100 * 365 * 24 * time.Hour

// recordDecisions takes note of the cluster's decisions, which are in the parts of the stack, and corrects
// their Remaining. The decisions were made at or after sentAt, on the edge's clock. Denials are cached only
// if cache is true.
func (s stack) recordDecisions(sentAt clock.Nanos, cache bool) {
	s.countDecisions(sentAt, cache)
	s.correctRemaining(sentAt)
}

// countDecisions is the part of recordDecisions that counts each decision as an admission or a denial of its key.
func (s stack) countDecisions(sentAt clock.Nanos, cache bool) {
	binding := s.binding()
	admitted := s[binding].Allowed
	earns := admitted && s.mayEarnLeases()
	for i := range s {
		switch c := &s[i]; {
		case !c.Allowed, admitted && c.wouldDeny(): // A part in shadow mode counts as denied only if the request was admitted.
			c.decidedAt = sentAt
			// A block is kept even if denials may not be cached, so that the fail policy does not lift it.
			if c.properties().IsBlock || (cache && isCacheable(&c.Decision)) {
				s.cacheDenial(c, i == binding, !cache)
			}
			c.Decision = c.Limiter.recordDenial(c.Decision)
		case admitted:
			c.Limiter.recordAdmission(c, earns)
		}
	}
}

// mayEarnLeases reports whether an admission of the request counts towards the leases of its keys. A lease for one part is useless
// if another part needs the cluster anyway.
func (s stack) mayEarnLeases() bool {
	if s[0].Limiter.edge.cfg.NoLeases || s[0].waits || s[0].undoable != nil {
		return false
	}
	for i := range s {
		c := &s[i]
		if !c.describesLeasedLimit() {
			return false
		}
		// The numbers of a part that only shadow mode has allowed do not keep the other parts from earning their leases.
		if !c.wouldDeny() && !c.Limiter.canLease(&c.Decision, c.Cost) {
			return false
		}
	}
	return true
}

// describesLeasedLimit reports whether the decision of c is about the limit of the key's leases, unlike that of a plan or a fallback.
func (c *charge) describesLeasedLimit() bool { return c.Plan == "" && !c.Fallback }

// correctRemaining calls Limiter.correctRemaining for the parts of the stack.
func (s stack) correctRemaining(sentAt clock.Nanos) {
	for i := range s {
		if c := &s[i]; c.describesLeasedLimit() {
			c.Limiter.correctRemaining(c.Key, &c.Decision, sentAt)
		}
	}
}

// cacheDenial caches the cluster's denial of the part c. See cachedDenial for onlyInOutage.
func (s stack) cacheDenial(c *charge, isBinding, onlyInOutage bool) {
	e := c.Limiter.edge
	denial := &cachedDenial{
		Decision: c.Decision, cost: s.costOf(c), coversMore: c.properties().LimitReached && c.Limiter.windowMillis.Load() > 0,
		plan: c.Plan, onlyInOutage: onlyInOutage, sentAt: c.decidedAt, receivedAt: e.now(),
	}
	if isBinding {
		denial.stack = s.fingerprint()
	}
	if c.properties().IsBlock {
		denial.cost = 1
	}
	e.addKey(c.Limiter, c.Key).denial.Store(denial)
}
