package wire

import (
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// Cost returns the value of a request's cost, tokens or wants field. The ThrottleKit contract
// treats a value that is not positive as 1.
func Cost(field int64) int64 { return max(field, 1) }

// MaxDelay returns the value of a request's field max_delay_ms, in the range that commands accept.
func MaxDelay(field int64) int64 { return min(max(field, 0), strategy.MaxQueue) }

// isStack reports whether a request has several parts or lowers its limit, so that its response
// lists the parts.
func isStack(req *throttlekitv1.CheckRequest) bool { return len(req.Also) > 0 || req.Limit != 0 }

// contractPart returns a part of a request of throttlekit.v1, with a long key shortened.
func contractPart(name, key string, cost int64, plan string) fsm.Part {
	part := fsm.Part{Policy: name, Key: key, Cost: Cost(cost), Requested: policy.Requested{Plan: plan}}
	part.ShortenKey()
	return part
}

// CheckCommand converts a request of RateLimiter.Check. Like the results of the next three
// functions, the result still has to be validated.
func CheckCommand(req *throttlekitv1.CheckRequest) (fsm.Charge, error) {
	if len(req.Also) >= fsm.MaxParts {
		return fsm.Charge{}, tooMany("also", len(req.Also), fsm.MaxParts-1)
	}
	c := fsm.Charge{Parts: make([]fsm.Part, 1+len(req.Also)), Operation: policy.Check, MaxDelay: MaxDelay(req.MaxDelayMs)}
	c.Parts[0] = contractPart(req.Policy, req.Key, req.Cost, req.Plan)
	c.Parts[0].Limit = req.Limit
	if len(req.Also) == 0 {
		return c, nil
	}
	c.Operation, c.Parts[0].Alternative = policy.Charge, req.AnyOf // A token budget may be a part of a stack.
	for i, p := range req.Also {
		part := contractPart(p.GetPolicy(), p.GetKey(), p.GetCost(), p.GetPlan())
		part.Limit, part.Alternative = p.GetLimit(), req.AnyOf
		c.Parts[1+i] = part
	}
	return c, nil
}

// CheckManyCommand converts a request of RateLimiter.CheckMany.
func CheckManyCommand(req *throttlekitv1.CheckManyRequest) (fsm.Charge, error) {
	if len(req.Keys) > fsm.MaxCheckKeys {
		return fsm.Charge{}, tooMany("keys", len(req.Keys), fsm.MaxCheckKeys)
	}
	c := fsm.Charge{Parts: make([]fsm.Part, len(req.Keys)), Mode: fsm.ModeEach, Operation: policy.Check, MaxDelay: MaxDelay(req.MaxDelayMs)}
	for i, key := range req.Keys {
		c.Parts[i] = contractPart(req.Policy, key, req.Cost, req.Plan)
	}
	return c, nil
}

// DebitCommand converts a request of RateLimiter.Debit.
func DebitCommand(req *throttlekitv1.DebitRequest) fsm.Charge {
	part := contractPart(req.Policy, req.Key, req.Tokens, req.Plan)
	part.Crossing = true
	return fsm.Charge{Parts: []fsm.Part{part}, Operation: policy.Debit}
}

// PeekCommand converts a request of RateLimiter.Peek.
func PeekCommand(req *throttlekitv1.PeekRequest) fsm.Charge {
	return fsm.Charge{Parts: []fsm.Part{contractPart(req.Policy, req.Key, 1, req.Plan)}, Mode: fsm.ModeTest, Operation: policy.Peek}
}

// CheckResponse returns the response to req that has the decision v.
func CheckResponse(req *throttlekitv1.CheckRequest, v strategy.StackDecision) *throttlekitv1.CheckResponse {
	d := v.Decision()
	res := &throttlekitv1.CheckResponse{Decision: DecisionToProto(&d)}
	if !isStack(req) {
		return res
	}
	res.Parts, res.BindingPart, res.BindingPolicy = DecisionsToProto(v.Parts), uint32(v.Binding), req.Policy
	if v.Binding > 0 {
		res.BindingPolicy = req.Also[v.Binding-1].GetPolicy()
	}
	return res
}

// A StackResponse is a throttlekit.v1.CheckResponse or a tkcoord.v1.ChargeResponse.
type StackResponse interface {
	GetDecision() *throttlekitv1.Decision
	GetParts() []*throttlekitv1.Decision
	GetBindingPart() uint32
}

// StackDecisionFromProto returns the decisions in a response. A response without parts becomes a
// decision with one part.
func StackDecisionFromProto(res StackResponse) strategy.StackDecision {
	parts := res.GetParts()
	if len(parts) == 0 {
		return strategy.StackDecision{Parts: []strategy.Decision{DecisionFromProto(res.GetDecision())}}
	}
	v := strategy.StackDecision{Parts: make([]strategy.Decision, len(parts)), Binding: min(int(res.GetBindingPart()), len(parts)-1)}
	if d := res.GetDecision(); d.GetShadow() {
		v.ShadowReason = strategy.Reason(d.Reason)
	}
	for i, d := range parts {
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
	w.Shadow, w.Unenforced, w.RemainingIsEstimate, w.Window = d.Shadowed(), d.Unenforced, d.RemainingIsEstimate, d.Window
	w.Fallback, w.FromBalance, w.ChargedAtMs = d.Fallback, d.FromBalance, d.ChargedAt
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
		RemainingIsEstimate: d.GetRemainingIsEstimate(), Window: d.GetWindow(), Fallback: d.GetFallback(), FromBalance: d.GetFromBalance(),
		ChargedAt: d.GetChargedAtMs(),
	}
	v.Contract = strategy.Deviation{Remaining: d.GetRemaining() - v.Remaining, RetryAfter: d.GetRetryAfterMs() - v.RetryAfter}
	return v
}

// ForecastToProto converts a forecast.
func ForecastToProto(f strategy.Forecast) *throttlekitv1.Forecast {
	return &throttlekitv1.Forecast{SpendableNow: f.SpendableNow, NextReplenishAt: f.NextReplenishAt, FullAt: f.FullAt}
}
