package envoy

import (
	"cmp"
	"context"
	"errors"
	"math"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/strategy"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"
)

// maxDescriptors bounds the number of descriptors in a request. At most edge.MaxParts of them may
// match a rule that has a policy.
const maxDescriptors = 1024

// An item holds the state of one descriptor while its request is being decided.
type item struct {
	// rule is nil if no limit applies to the descriptor.
	rule *rule
	key  string
	// hits is the descriptor's cost. A cost of 0 checks the limit without charging it.
	hits int64
	// reported is true if hits may be a cost that was already spent, see markReported.
	reported bool
	// isRefund is true if the descriptor has negative hits, and refund is their number. The field
	// hits is then 0, and applyRefunds moves the rule to the field refunded while the request is
	// decided.
	isRefund bool
	refund   int64
	refunded *rule
	strategy.Decision
	// decided is true if Decision is set. An item without a decision does not deny the request.
	decided bool

	// status and reset are stored in the item to save allocations when the response is built.
	status envoyv1.Status
	reset  durationpb.Duration
}

// isOverLimit reports whether the item's limit denies the request, or would if it were enforced.
func (it *item) isOverLimit() bool { return it.decided && it.WouldDeny() }

// applyShadow returns d, a decision on the item, as an admission if the item's rule is in shadow mode.
func (it *item) applyShadow(d strategy.Decision) strategy.Decision {
	if it.rule.Shadow {
		d.AdmitInShadow()
	}
	return d
}

// isEnforced reports whether the item's rule can deny the request.
func (it *item) isEnforced() bool { return it.rule != nil && !it.rule.Unlimited && !it.rule.Shadow }

// part returns the stack part that charges cost to the item's key. The item's rule must have a
// policy.
func (it *item) part(cost int64) policy.Part {
	return policy.Part{Policy: it.rule.policy, Key: it.key, Cost: cost, Local: true, Requested: it.rule.requestFor(it.key)}
}

// shouldRateLimit decides an RLS request. An error is a gRPC status, and means that no decision was
// made.
func (s *Server) shouldRateLimit(ctx context.Context, req *envoyv1.RateLimitRequest) (*envoyv1.RateLimitResponse, error) {
	items, err := s.match(req)
	if err != nil {
		return nil, err
	}
	callCtx := withEarlyDeadline(ctx)
	defer callCtx.release()
	if err := checkPolicies(items); err != nil {
		s.chargeReported(callCtx, items)
		return nil, err
	}
	s.applyRefunds(callCtx, items)
	allowed, err := s.decide(callCtx, items)
	s.decideShadow(callCtx, items, allowed, err == nil)
	if errors.Is(err, admission.ErrOverloaded) {
		return nil, admission.Status(err)
	}
	if err != nil {
		return nil, status.Error(codes.Unavailable, "no decision: "+status.Convert(err).Message())
	}
	res := &envoyv1.RateLimitResponse{OverallCode: envoyv1.Code_CODE_OVER_LIMIT, Statuses: make([]*envoyv1.Status, len(items))}
	if allowed {
		res.OverallCode = envoyv1.Code_CODE_OK
	}
	now, binding := s.cfg.Clock(), bindingItem(items)
	for i := range items {
		items[i].rule = cmp.Or(items[i].rule, items[i].refunded)
		res.Statuses[i] = items[i].buildStatus(now, binding)
	}
	res.DynamicMetadata = buildMetadata(req, items, binding)
	return res, nil
}

// bindingItem returns the item that denies the request for the longest time, or nil if the decisions
// so far do not deny the request. The items in quota mode deny it only if all of them are over their
// limits, and only until the first of them has room again.
func bindingItem(items []item) (binding *item) {
	var quota *item
	hasQuotaLeft := false
	for i := range items {
		it := &items[i]
		denies := it.decided && !it.Allowed && it.isEnforced()
		switch {
		case it.rule == nil || it.rule.Unlimited:
		case !it.rule.QuotaMode:
			if denies && (binding == nil || it.Wait() > binding.Wait()) {
				binding = it
			}
		case !denies:
			hasQuotaLeft = true
		case quota == nil || it.Wait() < quota.Wait():
			quota = it
		}
	}
	if quota != nil && !hasQuotaLeft && (binding == nil || quota.Wait() > binding.Wait()) {
		return quota
	}
	return binding
}

// match returns one item for each descriptor of req, with the descriptor's rule, key and cost.
func (s *Server) match(req *envoyv1.RateLimitRequest) ([]item, error) {
	all := s.domains.Load()
	switch n := len(req.Descriptors); {
	case req.Domain == "":
		return nil, status.Error(codes.InvalidArgument, "rate limit domain must not be empty")
	case n == 0:
		return nil, status.Error(codes.InvalidArgument, "rate limit descriptor list must not be empty")
	case n > maxDescriptors:
		return nil, status.Errorf(codes.InvalidArgument, "descriptors: got %d, want at most %d", n, maxDescriptors)
	case all == nil:
		return nil, errNotReady
	}
	items := make([]item, len(req.Descriptors))
	d := (*all)[policy.DomainName(req.Domain)]
	if d == nil {
		s.counts.passed[unknownDomain].Add(int64(len(items)))
		s.unknownDomainLog.Do(func() {
			s.cfg.Log.Warn("allowing requests because their domain has no rules", "domain", req.Domain[:min(len(req.Domain), 100)])
		})
		return items, nil
	}
	for i, w := range req.Descriptors {
		hits := int64(max(1, req.HitsAddend))
		if w.HitsAddend != nil {
			hits = int64(min(w.HitsAddend.Value, strategy.MaxCost/edge.MaxParts))
		}
		r, key, err := d.find(w)
		switch it := &items[i]; {
		case err != nil:
			return nil, err
		case r == nil || r.Policy == "" && r.Deny == 0 && !r.Unlimited:
			s.counts.passed[noRule].Add(1)
		case w.IsNegativeHits && r.Refunds && r.Policy != "":
			it.rule, it.key, it.isRefund, it.refund = r, key, true, hits
		case w.IsNegativeHits && !r.Unlimited:
			s.counts.passed[negativeHits].Add(1)
		case w.IsNegativeHits:
			it.rule = r
		default:
			it.rule, it.key, it.hits = r, key, hits
			it.reported = hits > 1 || hits == 1 && w.HitsAddend != nil
		}
	}
	dropReplacedRules(items)
	markReported(items)
	return items, nil
}

// dropReplacedRules clears the rule of each item whose rule is named in the Replaces list of a rule
// that the request matched. An unlimited rule is never replaced.
func dropReplacedRules(items []item) {
	var names [][]string
	for i := range items {
		if r := items[i].rule; r != nil && r.Replaces != nil {
			names = append(names, r.Replaces)
		}
	}
	for _, replaced := range names {
		for i := range items {
			if r := items[i].rule; r != nil && !r.Unlimited && slices.Contains(replaced, r.Name) {
				items[i].rule = nil
			}
		}
	}
}

// checkPolicies returns an error if the items cannot be enforced, because a rule's policy is
// missing or unsuitable, or because too many items have a policy. A shadow rule without a usable
// policy is dropped instead.
func checkPolicies(items []item) error {
	counted := 0
	for i := range items {
		switch r := items[i].rule; {
		case r == nil || r.Policy == "":
		case r.policy != nil:
			counted++
		case r.Shadow:
			items[i].rule = nil
		default:
			return status.Errorf(codes.FailedPrecondition, "policy %q does not exist, or its kind cannot be used for this request",
				r.Policy)
		}
	}
	if counted > edge.MaxParts {
		return status.Errorf(codes.InvalidArgument, "descriptors: %d have a limit, want at most %d", counted, edge.MaxParts)
	}
	return nil
}

// decide decides the enforced items. It always charges the reported costs, and charges the other costs
// only if the request is allowed. An allowed request is not charged to those of its items in quota mode
// that are over their limits.
func (s *Server) decide(ctx context.Context, items []item) (allowed bool, err error) {
	var consumed, meters []*item
	charged := make([]*item, 0, 4)
	for i := range items {
		switch it := &items[i]; {
		case !it.isEnforced():
		case it.rule.Deny != 0:
			it.deny()
		case it.reported || it.hits == 0:
			consumed = append(consumed, it)
		case it.rule.policy.Kind == policy.Meter:
			// A token budget cannot be part of a stack, so it is checked now and charged last.
			consumed, meters = append(consumed, it), append(meters, it)
		default:
			charged = append(charged, it)
		}
	}
	deniedByRule := bindingItem(items) != nil
	err = s.consume(ctx, consumed, (*item).reportedCost)
	if deniedByRule {
		return false, nil
	}
	if bindingItem(items) != nil {
		s.findOtherDenials(ctx, charged)
		return false, nil
	}
	if err != nil {
		return false, err
	}
	for len(charged) > 0 {
		fits, err := s.charge(ctx, charged...)
		if fits {
			break
		}
		if err != nil || bindingItem(items) != nil {
			return false, err
		}
		// Only items in quota mode were denied, and another one may have room.
		charged = slices.DeleteFunc(charged, (*item).isOverLimit)
	}
	if err := s.consume(ctx, slices.DeleteFunc(meters, (*item).isOverLimit), (*item).fullCost); err != nil || bindingItem(items) != nil {
		return false, err
	}
	s.awaitLeakyDelay(ctx, append(charged, consumed...))
	return bindingItem(items) == nil, nil
}

// findOtherDenials sets the decisions of those items of a denied request that would deny it too, so that
// the response has the longest wait. It charges nothing.
func (s *Server) findOtherDenials(ctx context.Context, items []*item) {
	for _, it := range items {
		s.preview(ctx, it)
		it.decided = it.isOverLimit()
	}
}

// decideShadow decides each item whose rule is in shadow mode, which means that the rule is
// evaluated but never denies a request. Each such item is decided independently of the others. It
// always charges reported costs, and charges other costs only if the request is allowed. decided is
// false if no decision could be made for the enforced items. Errors are ignored, because shadow
// rules do not affect the request.
func (s *Server) decideShadow(ctx context.Context, items []item, allowed, decided bool) {
	for len(items) > 0 && (items[0].rule == nil || !items[0].rule.Shadow) {
		items = items[1:]
	}
	if len(items) == 0 {
		return
	}
	end, _ := ctx.Deadline()
	// Shadow rules must not delay the response past its deadline.
	ctx, cancel := context.WithTimeout(ctx, time.Until(end)*3/4)
	defer cancel()
	for i := range items {
		it := &items[i]
		switch {
		case it.rule == nil || it.rule.Unlimited || it.isEnforced() || !decided && !it.reported:
			continue
		case it.rule.Deny != 0:
			it.deny()
		case it.reported || it.hits == 0:
			_ = s.consume(ctx, []*item{it}, (*item).fullCost)
		case allowed && it.rule.policy.Kind == policy.Meter: // As in decide, an exhausted budget is not charged.
			if s.consume(ctx, []*item{it}, (*item).reportedCost) == nil && !it.isOverLimit() {
				_ = s.consume(ctx, []*item{it}, (*item).fullCost)
			}
		case allowed:
			_, _ = s.charge(ctx, it)
		default:
			s.preview(ctx, it)
		}
		if allowed && it.isOverLimit() {
			s.counts.passed[inShadow].Add(1)
		}
	}
}

// deny records a denial for an item whose rule has a limit of 0.
func (it *item) deny() {
	it.Decision, it.decided = it.applyShadow(strategy.Decision{Reason: strategy.ReasonTooLarge}), true
}

// preview sets the decision of an item of a denied request, without charging the item. It uses the
// node's credits where possible.
func (s *Server) preview(ctx context.Context, it *item) {
	p := it.part(1)
	it.Decision, it.decided = s.cfg.Tier.Preview(p)
	if it.decided {
		return
	}
	var err error
	if p.Requested == (policy.Requested{}) {
		it.Decision, err = s.cfg.Peek(ctx, p.Policy.Name, p.Key)
	} else {
		result := s.cfg.Consume(ctx, []policy.Part{it.part(0)})[0]
		it.Decision, err = result.Decision, result.Err
	}
	it.decided = err == nil
}

// charge decides items as one stack, and charges all of them or none.
func (s *Server) charge(ctx context.Context, items ...*item) (allowed bool, err error) {
	begin := time.Now()
	parts := make([]policy.Part, len(items))
	for i, it := range items {
		parts[i] = it.part(it.hits)
		if end, _ := ctx.Deadline(); it.isEnforced() { // A request whose turn would come too late must not be charged.
			parts[i].MaxDelay = it.rule.policy.MaxDelayWithin(end.Sub(begin).Milliseconds())
		}
	}
	requestLowestLimits(items, parts)
	v, err := s.cfg.Tier.CheckAll(ctx, parts)
	if err != nil {
		return false, err
	}
	for i, it := range items {
		it.Decision = it.applyShadow(v.Parts[i])
		// Once one part is denied, the other parts may not have been evaluated.
		it.decided = it.WouldDeny() || it.ResetAt != 0
	}
	if it := items[0]; it.rule.Shadow { // decideShadow charges one item at a time.
		v = strategy.StackDecision{Parts: []strategy.Decision{it.Decision}}
	}
	s.cfg.Record(ctx, parts, v, time.Since(begin))
	return v.Decision().Allowed, nil
}

// requestLowestLimits makes the parts that have the same policy and key request the lowest of their limits,
// because a stack allows only one limit for a count. parts[i] belongs to items[i].
func requestLowestLimits(items []*item, parts []policy.Part) {
	for i := range parts {
		for j := range parts {
			a, b := &parts[i], &parts[j]
			if a.Requested == b.Requested || a.Policy != b.Policy || a.Key != b.Key {
				continue
			}
			own, _ := items[i].rule.limitsOf(a.Key, a.Requested)
			if other, _ := items[i].rule.limitsOf(b.Key, b.Requested); other <= own {
				a.Requested = b.Requested
			}
		}
	}
}

// awaitLeakyDelay waits for the longest delay that a leaky bucket assigned to any of the items. If
// the delay would outlast the call, or if ctx ends first, it marks that item as denied.
func (s *Server) awaitLeakyDelay(ctx context.Context, items []*item) {
	if len(items) == 0 {
		return
	}
	last := slices.MaxFunc(items, func(a, b *item) int { return cmp.Compare(a.Delay, b.Delay) })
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
	if it.Allowed && it.Limit == int64(escrow.MaxCredits) || it.rule.policy != nil && it.rule.policy.Shadow {
		st.LimitRemaining = math.MaxUint32
		return st
	}
	st.CurrentLimit, st.LimitRemaining = it.rule.reportedLimit(it.key, &it.Decision), clamp32(it.Remaining)
	denial := it
	if !it.Allowed && it.isEnforced() {
		// Envoy takes its headers from any one of the statuses, so each needs the wait of the whole request.
		st.Code, denial = envoyv1.Code_CODE_OVER_LIMIT, cmp.Or(binding, it)
	}
	if denial.isDeniedForever() {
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
