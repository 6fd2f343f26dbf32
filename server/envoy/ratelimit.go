package envoy

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/envoy/descriptor"
)

// maxDescriptors bounds the number of descriptors in a request. At most fsm.MaxParts of them may
// match a rule that has a policy.
const maxDescriptors = 1024

var errNotReady = wire.Error(codes.Unavailable, "this process is not ready", reason.NotServing, nil)

// An item holds the state of one descriptor while its request is being decided.
type item struct {
	descriptor.Match
	// rule is the rule that the response describes, or nil. Match.Rule is nil if the descriptor
	// takes no part in the decision, and is otherwise the same rule.
	rule *rule
	// refund is the number of negative hits if IsRefund is true.
	refund int64
	strategy.Decision
	// decided is true if Decision is set. An item without a decision does not deny the request.
	decided bool

	// status and reset are stored in the item to save allocations when the response is built.
	status envoyv1.Status
	reset  durationpb.Duration
}

// isOverLimit reports whether the item's limit denies the request, or would if it were enforced.
func (it *item) isOverLimit() bool { return it.decided && it.WouldDeny() }

// isEnforcedDenial reports whether the item's decision is a denial, under a rule that is enforced.
func (it *item) isEnforcedDenial() bool { return !it.Allowed && it.IsEnforced() }

// waitsLongerThan reports whether the item has a longer wait than other, which may be nil.
func (it *item) waitsLongerThan(other *item) bool { return other == nil || it.Wait() > other.Wait() }

// shouldRateLimit decides an RLS request. An error is a gRPC status, and means that no decision was
// made.
func (s *Server) shouldRateLimit(
	ctx context.Context, req *envoyv1.RateLimitRequest, caller *access.Identity,
) (*envoyv1.RateLimitResponse, error) {
	items, matches, err := s.match(ctx, req)
	if s.cfg.Upstream != nil && needsNode(req, items, err) {
		return s.passOn(ctx, req, items, matches)
	}
	toSettle := findReservation(req)
	err = cmp.Or(err, s.checkSecondCall(toSettle, matches))
	deciding, trial := resolve(req.Domain, items, matches, toSettle)
	callCtx := withEarlyDeadline(ctx)
	defer callCtx.release()
	settleErr := s.settle(callCtx, req.Domain, toSettle) // The permits must be released even if the descriptors are invalid.
	if err != nil {
		return nil, err
	}
	if err := checkPolicies(matches); err != nil {
		s.chargeReported(callCtx, matches)
		return nil, err
	}
	s.applyRefunds(callCtx, items, caller)
	reservation, err := s.decide(callCtx, req.Domain, items, deciding, s.charge)
	if isAdmitted := err == nil && bindingItem(items) == nil; isAdmitted && trial != nil {
		reservation, err = s.decide(callCtx, req.Domain, items, trial, s.charge)
	}
	if err := cmp.Or(err, settleErr); err != nil {
		return nil, statusOf(err)
	}
	return s.buildResponse(req, items, reservation), nil
}

// statusOf converts the error of a call that has not been decided.
func statusOf(err error) error {
	switch {
	case errors.Is(err, admission.ErrOverloaded):
		return admission.Status(err)
	case decide.IsInvalid(err):
		return status.Error(codes.InvalidArgument, status.Convert(err).Message())
	}
	// The reason keeps an edge from repeating the call, whose reported costs may still be counted.
	return wire.Error(codes.Unavailable, "no decision: "+status.Convert(err).Message(), reason.OutcomeUnknown, nil)
}

// buildResponse returns the response to req, whose items have been decided. reservation is nil unless the call has made one.
func (s *Server) buildResponse(
	req *envoyv1.RateLimitRequest, items []item, reservation *descriptor.Reservation,
) *envoyv1.RateLimitResponse {
	res := &envoyv1.RateLimitResponse{OverallCode: envoyv1.Code_CODE_OVER_LIMIT, Statuses: make([]*envoyv1.Status, len(items))}
	now, binding := s.cfg.Clock(), bindingItem(items)
	if binding == nil {
		res.OverallCode = envoyv1.Code_CODE_OK
	}
	for i := range items {
		it := &items[i]
		res.Statuses[i] = it.buildStatus(now, binding)
		if wouldHaveDenied := it.isOverLimit() && it.rule.Shadow; wouldHaveDenied && binding == nil {
			s.counts.passed[inShadow].Add(1)
		}
	}
	res.DynamicMetadata = buildMetadata(req, items, binding, reservation)
	return res
}

// bindingItem returns the item that denies the request for the longest time, or nil if the decisions
// so far do not deny the request. The items in quota mode deny it only if all of them are over their
// limits, and only until the first of them has room again.
func bindingItem(items []item) (binding *item) {
	var quota *item
	hasQuotaLeft := false
	for i := range items {
		it := &items[i]
		denies := it.decided && it.isEnforcedDenial()
		switch {
		case it.Rule == nil || it.Rule.Unlimited:
		case !it.Rule.QuotaMode:
			if denies && it.waitsLongerThan(binding) {
				binding = it
			}
		case !denies:
			hasQuotaLeft = true
		case quota == nil || it.Wait() < quota.Wait():
			quota = it
		}
	}
	if quotasDeny := quota != nil && !hasQuotaLeft; quotasDeny && quota.waitsLongerThan(binding) {
		return quota
	}
	return binding
}

// match returns one item for each descriptor of req, with the descriptor's rule, key and cost, and
// the Match of each item.
func (s *Server) match(ctx context.Context, req *envoyv1.RateLimitRequest) ([]item, []*descriptor.Match, error) {
	all := s.domains.Load()
	switch n := len(req.Descriptors); {
	case req.Domain == "":
		return nil, nil, status.Error(codes.InvalidArgument, "rate limit domain must not be empty")
	case n == 0:
		return nil, nil, status.Error(codes.InvalidArgument, "rate limit descriptor list must not be empty")
	case n > maxDescriptors:
		return nil, nil, status.Errorf(codes.InvalidArgument, "descriptors: got %d, want at most %d", n, maxDescriptors)
	case all == nil:
		return nil, nil, errNotReady
	}
	items, matches := make([]item, len(req.Descriptors)), make([]*descriptor.Match, len(req.Descriptors))
	for i := range items {
		matches[i] = &items[i].Match
	}
	d := (*all)[policy.DomainName(req.Domain)]
	if d == nil && s.cfg.Upstream != nil {
		return items, matches, errUnknownAtEdge
	}
	if d == nil {
		s.counts.passed[unknownDomain].Add(int64(len(items)))
		text := fmt.Sprintf("the domain %.100q has no rules, so all its requests are allowed", req.Domain)
		s.cfg.NoteMistake(ctx, wire.Error(codes.NotFound, text, reason.UnknownPolicy, nil), true)
		return items, matches, nil
	}
	for i, w := range req.Descriptors {
		if isReservationDescriptor(w) {
			continue
		}
		if err := s.matchDescriptor(&items[i], d, w, int64(max(1, req.HitsAddend))); err != nil {
			return nil, nil, err
		}
	}
	return items, matches, nil
}

// resolve is descriptor.Resolve for the results of Server.match. toSettle is nil unless the call is a second call, and then gets its costs.
func resolve(
	domain string, items []item, matches []*descriptor.Match, toSettle *descriptor.Reservation,
) (deciding, trial []*descriptor.Match) {
	if toSettle != nil {
		toSettle.ResolveSecondCall(domain, matches)
		deciding = matches
	} else {
		deciding, trial = descriptor.Resolve(matches)
	}
	for i := range items {
		if items[i].Rule == nil {
			items[i].rule = nil
		}
	}
	return deciding, trial
}

// matchDescriptor makes it the item of the descriptor w in the domain d. hits is the cost of a
// descriptor that has none of its own.
func (s *Server) matchDescriptor(it *item, d *domain, w *envoyv1.Descriptor, hits int64) error {
	if w.HitsAddend != nil {
		hits = int64(min(w.HitsAddend.Value, strategy.MaxCost/fsm.MaxParts))
	}
	r, key, err := d.find(w)
	switch {
	case err != nil:
		return err
	case r == nil || !r.HasEffect():
		s.counts.passed[noRule].Add(1)
		return nil
	case !w.IsNegativeHits:
		it.Hits, it.HasOwnHits = hits, w.HitsAddend != nil
	case r.Refunds && r.Policy != "":
		it.IsRefund, it.refund = true, hits
	case !r.Unlimited:
		s.counts.passed[negativeHits].Add(1)
		return nil
	}
	it.rule, it.Rule, it.Key = r, &r.Rule, key
	return nil
}

// checkPolicies returns an error if the matches cannot be enforced, because a rule's policy is
// missing or unsuitable, or because too many of them have a policy.
func checkPolicies(matches []*descriptor.Match) error {
	counted := 0
	for _, m := range matches {
		switch r := m.Rule; {
		case r == nil || r.Policy == "":
		case r.Counter == nil:
			return status.Errorf(codes.FailedPrecondition, "policy %q does not exist, or its kind cannot be used for this request",
				r.Policy)
		default:
			counted++
		}
	}
	if counted > fsm.MaxParts {
		return status.Errorf(codes.InvalidArgument, "descriptors: %d have a limit, want at most %d", counted, fsm.MaxParts)
	}
	return nil
}

// errUndecided means that a request depends on a descriptor that nobody could decide.
var errUndecided = errors.New("the cluster that owns a policy cannot be reached")

// A chargeFunc decides the charge of a call in a domain. The reservation is nil unless the charge has made one.
type chargeFunc func(ctx context.Context, domain string, charge fsm.Charge) ([]strategy.Decision, *descriptor.Reservation, error)

// charge is the chargeFunc that asks Config.Decide.
func (s *Server) charge(ctx context.Context, domain string, charge fsm.Charge) ([]strategy.Decision, *descriptor.Reservation, error) {
	if charge.Reservation != nil {
		return s.reserve(ctx, domain, charge)
	}
	decisions, err := s.submit(ctx, charge)
	return decisions, nil, err
}

// decide passes the charge for some matches of the items to send, and stores its decisions in the items. If the request is
// admitted, decide then calls awaitLeakyDelay. The reservation is nil unless the charge has made one.
// An error means that the request is neither admitted nor denied.
func (s *Server) decide(
	ctx context.Context, domain string, items []item, matches []*descriptor.Match, send chargeFunc,
) (*descriptor.Reservation, error) {
	charge, isDenied := descriptor.ChargeOf(matches)
	decisions, reservation, err := send(ctx, domain, charge)
	for i := range items {
		it := &items[i]
		switch {
		case it.Rule != nil && it.Rule.Deny != 0:
			it.setDecision(strategy.Decision{Reason: strategy.ReasonTooLarge})
		case it.Part >= 0 && err == nil:
			it.setDecision(decisions[it.Part])
		}
		it.Part = -1 // The item has no part in the charge of a trial.
	}
	switch {
	case isDenied || bindingItem(items) != nil: // A denial stands, whatever happened to the other parts.
		return nil, nil
	case !slices.ContainsFunc(charge.Parts, func(p fsm.Part) bool { return !p.Shadow }): // No part could have denied the request.
		return reservation, nil
	case err != nil:
		return nil, err
	case !decide.Admits(&charge, decisions):
		return nil, errUndecided
	}
	s.awaitLeakyDelay(ctx, items)
	return reservation, nil
}

// newRequest returns the request for a charge that the node makes for an Envoy. If the cluster
// cannot decide, Envoy's own failure_mode_deny applies, which must not admit a request under a
// policy that fails closed.
func newRequest(charge fsm.Charge) *decide.Request {
	return &decide.Request{
		Charge: charge, Caller: decide.Caller{Method: envoyv1.ShouldRateLimit},
		Credits: decide.EarnedCredits, TestsLocally: true, FailMode: decide.DenyIfClosed, MixesAlternatives: true,
	}
}

// setDecision stores the decision on the item's part or rule.
func (it *item) setDecision(d strategy.Decision) {
	it.decided = wasEvaluated(&d)
	switch {
	case it.Rule.Shadow:
		d.AdmitInShadow()
	case d.Unenforced: // The part could not deny the request, but its status says whether it has had room.
		d.Allowed, d.Unenforced = !d.WouldDeny(), false
	}
	it.Decision = d
}

// wasEvaluated reports whether d describes the count of its part. A part may not have been evaluated
// because another one was denied, or because nobody could decide it.
func wasEvaluated(d *strategy.Decision) bool {
	if d.ResetAt != 0 {
		return true
	}
	hasExactCount := d.Allowed && !d.RemainingIsEstimate // A prepaid balance has no reset time, but an exact count.
	isOwnDenial := d.WouldDeny() && !d.Reason.Undecided()
	return hasExactCount || isOwnDenial
}

// awaitLeakyDelay waits for the longest delay that a leaky bucket assigned to an incurred cost, which cannot wait in a queue
// before it is charged. If the delay would outlast the call, or if ctx ends first, it marks that item as denied.
func (s *Server) awaitLeakyDelay(ctx context.Context, items []item) {
	last := &items[0]
	for i := range items {
		if items[i].Delay > last.Delay {
			last = &items[i]
		}
	}
	if last.Delay <= 0 {
		return
	}
	delay := time.Duration(last.Delay) * time.Millisecond
	end, _ := ctx.Deadline()
	timeLeft := time.Until(end)
	if delay < timeLeft {
		admission.Yield(ctx) // A delayed call is no work, and must not keep other calls waiting.
		select {
		case <-time.After(delay):
			return
		case <-ctx.Done():
		}
	}
	// The item has been charged, so a retry must wait until the queue is short enough for its deadline.
	last.Allowed, last.Reason, last.Remaining = false, strategy.ReasonLimit, 0
	last.RetryAfter = max(1, last.ResetAt-int64(s.cfg.Clock())-timeLeft.Milliseconds())
}

// buildStatus returns the item's status for the response. now is the cluster clock, and binding is the
// result of bindingItem.
func (it *item) buildStatus(now clock.Millis, binding *item) *envoyv1.Status {
	st := &it.status
	st.Code = envoyv1.Code_CODE_OK
	if it.rule != nil && it.rule.Unlimited {
		st.LimitRemaining = math.MaxUint32
	}
	if !it.decided {
		return st
	}
	// Envoy makes its headers from current_limit, and clients must not slow down for a policy in shadow mode.
	// A shadow rule under an enforced policy still reports its limit, as it does in envoyproxy/ratelimit.
	isPolicyInShadow := it.rule.Counter != nil && it.rule.Counter.Shadow
	isKeyUnlimited := it.Allowed && it.Limit == int64(escrow.MaxCredits)
	if isPolicyInShadow || isKeyUnlimited {
		st.LimitRemaining = math.MaxUint32
		return st
	}
	st.CurrentLimit, st.LimitRemaining = it.rule.reportedLimit(it.Key, &it.Decision), clamp32(it.Remaining)
	denial := it
	if it.isEnforcedDenial() {
		// Envoy takes its headers from any one of the statuses, so each needs the wait of the whole request.
		st.Code, denial = envoyv1.Code_CODE_OVER_LIMIT, cmp.Or(binding, it)
	}
	neverResets := it.ResetAt == 0 && it.RetryAfter == 0
	if neverResets || denial.isDeniedForever() {
		return st
	}
	ms := it.ResetAt - int64(now)
	if it.WouldDeny() && denial.RetryAfter > 0 {
		ms = denial.RetryAfter
	}
	it.reset.Seconds = max(1, (ms+999)/1000) // Round up, because Envoy would round down.
	st.DurationUntilReset = &it.reset
	return st
}

// isDeniedForever reports whether the item is denied in a way that waiting does not change.
func (it *item) isDeniedForever() bool { return it.Wait() == math.MaxInt64 }
