package wire

import (
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// Cost returns the value of a request's cost, tokens or wants field. The ThrottleKit contract
// treats a value that is not positive as 1.
func Cost(field int64) int64 { return max(field, 1) }

// IsStack reports whether a request has several parts or a limit override, and so needs an [fsm.Stack].
func IsStack(req *throttlekitv1.CheckRequest) bool { return len(req.Also) > 0 || req.Limit != 0 }

// CheckRequest returns the request that charges either all of the parts or none. parts must not be
// empty. The request lacks the parts' requested limits; see RequestedLimits.
func CheckRequest(parts []policy.Part) *throttlekitv1.CheckRequest {
	first := &parts[0]
	req := &throttlekitv1.CheckRequest{
		Policy: first.Policy.Name, Key: first.Key, Cost: first.Cost, Limit: first.Limit, Plan: first.Requested.Plan,
		Also: partsToProto(parts[1:]),
	}
	for i := range parts {
		req.MaxDelayMs = max(req.MaxDelayMs, parts[i].MaxDelay)
	}
	return req
}

// RequestedLimits returns the value of Call.requested_limits for a request with the given parts.
func RequestedLimits(parts []policy.Part) (limits []int64) {
	for i := range parts {
		if limit := parts[i].Requested.Limit; limit != 0 {
			if limits == nil {
				limits = make([]int64, len(parts))
			}
			limits[i] = limit
		}
	}
	return limits
}

// SetRequestedLimits is the reverse of RequestedLimits: it stores limits, which may be empty, in parts.
func SetRequestedLimits(parts []fsm.Part, limits []int64) {
	for i := range min(len(parts), len(limits)) {
		parts[i].Requested.Limit = limits[i]
	}
}

// MaxDelay returns the value of a request's field max_delay_ms, in the range that commands accept.
func MaxDelay(field int64) int64 { return min(max(field, 0), strategy.MaxQueue) }

func partsToProto(parts []policy.Part) (all []*throttlekitv1.Part) {
	for _, p := range parts {
		all = append(all, &throttlekitv1.Part{Policy: p.Policy.Name, Key: p.Key, Cost: p.Cost, Limit: p.Limit, Plan: p.Requested.Plan})
	}
	return all
}

// CheckCommand converts a request to an [fsm.Stack] if IsStack is true or the request names a plan, and to
// an [fsm.Check] otherwise.
func CheckCommand(req *throttlekitv1.CheckRequest) (fsm.Command, error) {
	if IsStack(req) || req.Plan != "" {
		return StackCommand(req)
	}
	return &fsm.Check{Policy: req.Policy, Keys: []string{req.Key}, Cost: Cost(req.Cost), MaxDelay: MaxDelay(req.MaxDelayMs)}, nil
}

// StackCommand converts a request to an [fsm.Stack] and validates it. requestedLimits is as in
// SetRequestedLimits.
func StackCommand(req *throttlekitv1.CheckRequest, requestedLimits ...int64) (*fsm.Stack, error) {
	if len(req.Also) >= fsm.MaxParts {
		return nil, tooMany("also", len(req.Also), fsm.MaxParts-1)
	}
	cmd := &fsm.Stack{Any: req.AnyOf, MaxDelay: MaxDelay(req.MaxDelayMs), Parts: make([]fsm.Part, 0, 1+len(req.Also))}
	cmd.Parts = append(cmd.Parts, PartFromProto(req))
	for _, p := range req.Also {
		cmd.Parts = append(cmd.Parts, PartFromProto(p))
	}
	SetRequestedLimits(cmd.Parts, requestedLimits)
	return cmd, cmd.Validate()
}

// A PartMessage is a throttlekit.v1.Part, or a CheckRequest, which stands for its first part.
type PartMessage interface {
	GetPolicy() string
	GetKey() string
	GetCost() int64
	GetLimit() int64
	GetPlan() string
}

// PartFromProto converts a part of a check.
func PartFromProto(p PartMessage) fsm.Part {
	return fsm.Part{
		Policy: p.GetPolicy(), Key: p.GetKey(), Cost: Cost(p.GetCost()), Limit: p.GetLimit(),
		Requested: policy.Requested{Plan: p.GetPlan()},
	}
}

// CheckResponse converts the result of the command that CheckCommand returned for req.
func CheckResponse(req *throttlekitv1.CheckRequest, r *fsm.Result) (*throttlekitv1.CheckResponse, error) {
	switch {
	case len(r.Decisions) != 1+len(req.Also): // A caller has made the hashes of two requests collide.
		return nil, fsm.ErrOtherRequest
	case IsStack(req):
		need := strategy.All
		if req.AnyOf {
			need = strategy.Any
		}
		return StackDecisionToProto(req, strategy.Combine(need, r.Decisions)), nil
	}
	return &throttlekitv1.CheckResponse{Decision: DecisionToProto(&r.Decisions[0])}, nil
}

// CheckManyCommand converts a request of RateLimiter.CheckMany.
func CheckManyCommand(req *throttlekitv1.CheckManyRequest) (*fsm.Check, error) {
	keys := req.GetKeys()
	if len(keys) > fsm.MaxCheckKeys {
		return nil, tooMany("keys", len(keys), fsm.MaxCheckKeys)
	}
	return &fsm.Check{
		Policy: req.GetPolicy(), Keys: keys, Cost: Cost(req.GetCost()), MaxDelay: MaxDelay(req.GetMaxDelayMs()),
		Requested: policy.Requested{Plan: req.GetPlan()},
	}, nil
}

// DebitCommand converts a request of RateLimiter.Debit.
func DebitCommand(req *throttlekitv1.DebitRequest) *fsm.Debit {
	requested := policy.Requested{Plan: req.GetPlan()}
	return &fsm.Debit{Policy: req.GetPolicy(), Key: req.GetKey(), Tokens: Cost(req.GetTokens()), Requested: requested}
}

// DebitResponse converts the result of an [fsm.Debit].
func DebitResponse(r *fsm.Result) *throttlekitv1.DebitResponse {
	return &throttlekitv1.DebitResponse{Decision: DecisionToProto(&r.Decisions[0])}
}

// StackDecisionToProto returns the response to a request for which IsStack is true.
func StackDecisionToProto(req *throttlekitv1.CheckRequest, v strategy.StackDecision) *throttlekitv1.CheckResponse {
	d := v.Decision()
	res := &throttlekitv1.CheckResponse{
		Decision:      DecisionToProto(&d),
		Parts:         DecisionsToProto(v.Parts),
		BindingPart:   uint32(v.Binding),
		BindingPolicy: req.Policy,
	}
	if v.Binding > 0 {
		res.BindingPolicy = req.Also[v.Binding-1].Policy
	}
	return res
}

// StackDecisionFromProto is the reverse of StackDecisionToProto. A response without parts becomes a
// decision with one part.
func StackDecisionFromProto(res *throttlekitv1.CheckResponse) strategy.StackDecision {
	if len(res.Parts) == 0 {
		return strategy.StackDecision{Parts: []strategy.Decision{DecisionFromProto(res.Decision)}}
	}
	v := strategy.StackDecision{Parts: make([]strategy.Decision, len(res.Parts)), Binding: int(res.BindingPart)}
	if res.Decision.GetShadow() {
		v.ShadowReason = strategy.Reason(res.Decision.Reason)
	}
	for i, d := range res.Parts {
		v.Parts[i] = DecisionFromProto(d)
	}
	return v
}

// DecisionToProto converts a decision. The fields remaining and retry_after_ms get the values of the
// ThrottleKit contract, and the fields with the prefix exact_ get the true values where those differ.
func DecisionToProto(d *strategy.Decision) *throttlekitv1.Decision {
	w := new(throttlekitv1.Decision)
	fillDecision(w, d)
	return w
}

// DecisionsToProto converts a list of decisions.
func DecisionsToProto(all []strategy.Decision) []*throttlekitv1.Decision {
	slab := make([]throttlekitv1.Decision, len(all)) // One allocation serves all messages.
	out := make([]*throttlekitv1.Decision, len(all))
	for i := range all {
		out[i] = &slab[i]
		fillDecision(out[i], &all[i])
	}
	return out
}

func fillDecision(w *throttlekitv1.Decision, d *strategy.Decision) {
	w.Allowed, w.Reason, w.Limit, w.ResetAt, w.DelayMs = d.Allowed, throttlekitv1.Reason(d.Reason), d.Limit, d.ResetAt, int64(d.Delay)
	w.Remaining, w.RetryAfterMs = d.ContractRemaining(), d.ContractRetryAfter()
	w.Shadow, w.Unenforced = d.Shadowed(), d.Unenforced
	if d.Unenforced { // The contract's clients expect no retry time in an admission.
		w.RetryAfterMs = 0
	}
	if w.Remaining != d.Remaining {
		w.ExactRemaining = proto.Int64(d.Remaining)
	}
	if w.RetryAfterMs != d.RetryAfter {
		w.ExactRetryAfterMs = proto.Int64(d.RetryAfter)
	}
}

// DecisionFromProto is the reverse of DecisionToProto. Remaining and RetryAfter of the result are the
// true values. d may be nil.
func DecisionFromProto(d *throttlekitv1.Decision) strategy.Decision {
	v := strategy.Decision{
		Allowed: d.GetAllowed(), Reason: strategy.Reason(d.GetReason()), Limit: d.GetLimit(), ResetAt: d.GetResetAt(),
		Remaining: d.TrueRemaining(), RetryAfter: d.TrueRetryAfterMs(), Delay: int32(d.GetDelayMs()), Unenforced: d.GetUnenforced(),
	}
	v.Contract = strategy.Deviation{Remaining: d.GetRemaining() - v.Remaining, RetryAfter: d.GetRetryAfterMs() - v.RetryAfter}
	return v
}

// ForecastToProto converts a forecast.
func ForecastToProto(f strategy.Forecast) *throttlekitv1.Forecast {
	return &throttlekitv1.Forecast{SpendableNow: f.SpendableNow, NextReplenishAt: f.NextReplenishAt, FullAt: f.FullAt}
}
