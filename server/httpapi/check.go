package httpapi

import (
	"context"
	"net/http"

	"github.com/danielgtaylor/huma/v2"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/strategy"
)

// A Subject names one key of one policy.
type Subject struct {
	Policy string `json:"policy" minLength:"1" example:"api" doc:"The name of the policy."`
	Key    string `json:"key" example:"ann" doc:"Whose usage is counted, such as a customer's ID. It may be any string."`
}

// A PlannedSubject is a key together with the plan that its requests name.
type PlannedSubject struct {
	Subject
	Plan string `json:"plan,omitempty" doc:"One of the policy's plans. It sets the key's limit, unless the key's record does."`
}

// A Part is the cost of a request under one policy.
type Part struct {
	PlannedSubject
	Cost int64 `json:"cost,omitempty" minimum:"1" maximum:"9007199254740991" default:"1" doc:"The units to charge."`
}

// A CheckRequest is the body of a check.
type CheckRequest struct {
	Part
	Also  []Part `json:"also,omitempty" maxItems:"63" doc:"Further limits on the same request. All parts are charged, or none."`
	AnyOf bool   `json:"any_of,omitempty" doc:"Allow the request if any part has enough units, and charge each part that has."`
	Pacing
}

// Pacing says how a request waits for its turn under a leaky bucket.
type Pacing struct {
	SelfPaced  bool  `json:"self_paced,omitempty" doc:"Under a leaky bucket, respond at once; the caller waits for delay_ms."`
	MaxDelayMs int64 `json:"max_delay_ms,omitempty" minimum:"1" maximum:"3600000" doc:"Under a leaky bucket, the longest acceptable wait."`
}

func (r *CheckRequest) toProto() *throttlekitv1.CheckRequest {
	return &throttlekitv1.CheckRequest{
		Policy: r.Policy, Key: r.Key, Plan: r.Plan, Cost: r.Cost, AnyOf: r.AnyOf, SelfPaced: r.SelfPaced, MaxDelayMs: r.MaxDelayMs,
		Also: convertAll(r.Also, func(p Part) *throttlekitv1.Part {
			return &throttlekitv1.Part{Policy: p.Policy, Key: p.Key, Plan: p.Plan, Cost: p.Cost}
		}),
	}
}

// A DebitRequest is the body of a debit.
type DebitRequest struct {
	PlannedSubject
	Tokens int64 `json:"tokens" minimum:"1" maximum:"9007199254740991" example:"1500" doc:"The tokens that have been used."`
}

// A Decision is the answer for one key.
type Decision struct {
	Allowed      bool   `json:"allowed" doc:"Whether the request may proceed."`
	Reason       string `json:"reason" example:"LIMIT" doc:"NONE, or why the request was refused, such as LIMIT, BLOCKED or UNAVAILABLE."`
	Limit        int64  `json:"limit" doc:"The key's limit, or the burst of a bucket."`
	Remaining    int64  `json:"remaining" doc:"How many more requests with a cost of 1 would be allowed now."`
	RetryAfterMs int64  `json:"retry_after_ms" doc:"How long a denied request must wait. It is 0 if waiting does not help."`
	ResetAtMs    int64  `json:"reset_at_ms" doc:"When the key has its whole limit again, or 0 if that is unknown."`
	ResetAfterMs int64  `json:"reset_after_ms" doc:"The time from now until reset_at_ms."`
	DelayMs      int64  `json:"delay_ms,omitempty" doc:"With self_paced, how long an allowed request must wait before it proceeds."`
	Shadow       bool   `json:"shadow,omitempty" doc:"True if only shadow mode allows the request. reason says why it would be denied."`
	Unenforced   bool   `json:"unenforced,omitempty" doc:"True if the numbers describe a limit in shadow mode. Do not show them to users."`
}

// A PartDecision is the answer for one part of a stack.
type PartDecision struct {
	Subject
	Decision
}

// A CheckResponse is the answer to a check. For a stack, its decision is that of the binding part.
type CheckResponse struct {
	Decision
	BindingPolicy string         `json:"binding_policy,omitempty" doc:"For a stack, the policy that denied it or has the least left."`
	Parts         []PartDecision `json:"parts,omitempty" doc:"For a stack, the decision of each part, in the order of the request."`
}

func (s *Server) addChecks(api huma.API) {
	register(api, operation{
		method: http.MethodPost, path: "/v1/check", id: "check", tag: "Decisions", rpc: throttlekitv1.RateLimiter_Check_FullMethodName,
		summary:     "Charge a cost to a key, or to a stack of limits",
		description: "A denied request is charged nothing, and also has the status 200.",
	}, s.check)
	register(api, operation{
		method: http.MethodPost, path: "/v1/peek", id: "peek", tag: "Decisions", rpc: tkcoordv1.Edge_PeekKey_FullMethodName,
		summary: "Get the decision for a cost of 1 without charging it",
	}, s.peek)
	register(api, operation{
		method: http.MethodPost, path: "/v1/debit", id: "debit", tag: "Decisions", rpc: throttlekitv1.RateLimiter_Debit_FullMethodName,
		summary:     "Charge tokens that have already been used to a token budget",
		description: "A debit is allowed while any budget is left, and the debit that crosses the limit is charged in full.",
	}, s.debit)
}

func (s *Server) check(ctx context.Context, in *change[CheckRequest]) (*response[CheckResponse], error) {
	res, err := call[throttlekitv1.CheckResponse](ctx, throttlekitv1.RateLimiter_Check_FullMethodName, in.Body.toProto())
	if err != nil {
		return nil, err
	}
	out := CheckResponse{Decision: s.decisionOf(res.Decision)}
	if len(in.Body.Also) > 0 {
		parts := append([]Part{in.Body.Part}, in.Body.Also...)
		out.BindingPolicy = res.BindingPolicy
		for i, d := range res.Parts {
			out.Parts = append(out.Parts, PartDecision{parts[i].Subject, s.decisionOf(d)})
		}
	}
	return &response[CheckResponse]{out}, nil
}

func (s *Server) peek(ctx context.Context, in *request[PlannedSubject]) (*response[Decision], error) {
	req := &tkcoordv1.PeekKeyRequest{Policy: in.Body.Policy, Key: in.Body.Key, Plan: in.Body.Plan}
	res, err := call[tkcoordv1.PeekKeyResponse](ctx, tkcoordv1.Edge_PeekKey_FullMethodName, req)
	if err != nil {
		return nil, err
	}
	return &response[Decision]{s.decisionOf(res.Decision)}, nil
}

func (s *Server) debit(ctx context.Context, in *change[DebitRequest]) (*response[Decision], error) {
	req := &throttlekitv1.DebitRequest{Policy: in.Body.Policy, Key: in.Body.Key, Plan: in.Body.Plan, Tokens: in.Body.Tokens}
	res, err := call[throttlekitv1.DebitResponse](ctx, throttlekitv1.RateLimiter_Debit_FullMethodName, req)
	if err != nil {
		return nil, err
	}
	return &response[Decision]{s.decisionOf(res.Decision)}, nil
}

// decisionOf converts d. It uses the true values where those of the ThrottleKit contract are wrong.
func (s *Server) decisionOf(d *throttlekitv1.Decision) Decision {
	out := Decision{
		Allowed: d.GetAllowed(), Reason: strategy.Reason(d.GetReason()).String(), Limit: d.GetLimit(), Remaining: d.TrueRemaining(),
		RetryAfterMs: d.TrueRetryAfterMs(), ResetAtMs: d.GetResetAt(), ResetAfterMs: max(0, d.GetResetAt()-int64(s.cfg.Clock())),
		DelayMs: d.GetDelayMs(), Shadow: d.GetShadow(), Unenforced: d.GetUnenforced(),
	}
	if out.Allowed {
		out.RetryAfterMs = 0
	}
	return out
}
