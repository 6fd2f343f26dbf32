package httpapi

import (
	"context"
	"net/http"

	"github.com/danielgtaylor/huma/v2"
	"github.com/tkcoord/tkcoord/api/jsonv1"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// A PlannedSubject is a key together with the plan that its requests name.
type PlannedSubject struct {
	jsonv1.Subject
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

func (s *Server) check(ctx context.Context, in *change[CheckRequest]) (*response[jsonv1.CheckResponse], error) {
	res, err := call[throttlekitv1.CheckResponse](ctx, throttlekitv1.RateLimiter_Check_FullMethodName, in.Body.toProto())
	if err != nil {
		return nil, err
	}
	subjects := convertAll(append([]Part{in.Body.Part}, in.Body.Also...), func(p Part) jsonv1.Subject { return p.Subject })
	return &response[jsonv1.CheckResponse]{jsonv1.CheckResponseOf(res, subjects, int64(s.cfg.Clock()))}, nil
}

func (s *Server) peek(ctx context.Context, in *request[PlannedSubject]) (*response[jsonv1.Decision], error) {
	req := &tkcoordv1.PeekKeyRequest{Policy: in.Body.Policy, Key: in.Body.Key, Plan: in.Body.Plan}
	res, err := call[tkcoordv1.PeekKeyResponse](ctx, tkcoordv1.Edge_PeekKey_FullMethodName, req)
	if err != nil {
		return nil, err
	}
	return &response[jsonv1.Decision]{jsonv1.DecisionOf(res.Decision, int64(s.cfg.Clock()))}, nil
}

func (s *Server) debit(ctx context.Context, in *change[DebitRequest]) (*response[jsonv1.Decision], error) {
	req := &throttlekitv1.DebitRequest{Policy: in.Body.Policy, Key: in.Body.Key, Plan: in.Body.Plan, Tokens: in.Body.Tokens}
	res, err := call[throttlekitv1.DebitResponse](ctx, throttlekitv1.RateLimiter_Debit_FullMethodName, req)
	if err != nil {
		return nil, err
	}
	return &response[jsonv1.Decision]{jsonv1.DecisionOf(res.Decision, int64(s.cfg.Clock()))}, nil
}
