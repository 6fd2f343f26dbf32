package rpc

import (
	"context"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/catalog"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
)

// This file converts the methods of throttlekit.v1.RateLimiter that charge or test a cost to a
// decide.Request.

// Check charges a cost to a key, or to a stack of limits, if the policies allow it. A denied check
// is charged nothing.
func (r *RateLimiter) Check(ctx context.Context, req *throttlekitv1.CheckRequest) (*throttlekitv1.CheckResponse, error) {
	const method = throttlekitv1.RateLimiter_Check_FullMethodName
	charge, err := wire.CheckCommand(req)
	if err != nil {
		return nil, rpcerr.Public(err, r.log)
	}
	var res decide.Result
	usesOnlyContract := len(req.Also) == 0 && req.Limit == 0 // The contract has no rules for the fields that tkcoord has added.
	isInvalid := req.Cost > strategy.MaxCost || charge.Validate() != nil
	if usesOnlyContract && isInvalid {
		res, err = r.answerInvalid(ctx, method, req.Policy, &charge, nil)
	} else {
		res, err = r.serveCharge(ctx, method, checkRequest(charge, req.IdempotencyKey), req.SelfPaced)
	}
	switch {
	case err != nil:
		return nil, err
	case res.IsUndecided:
		return &throttlekitv1.CheckResponse{Decision: wire.DecisionToProto(new(charge.Join(res.Decisions).Decision()))}, nil
	}
	return wire.CheckResponse(req, charge.Join(res.Decisions)), nil
}

// CheckMany checks several keys in order, at the same instant, and returns a separate decision for
// each key.
func (r *RateLimiter) CheckMany(ctx context.Context, req *throttlekitv1.CheckManyRequest) (*throttlekitv1.CheckManyResponse, error) {
	const method = throttlekitv1.RateLimiter_CheckMany_FullMethodName
	var res decide.Result
	charge, err := wire.CheckManyCommand(req)
	if isCharge := err == nil && len(req.Keys) > 0; !isCharge || charge.Validate() != nil {
		charge.Operation = policy.Check
		res, err = r.answerInvalid(ctx, method, req.Policy, &charge, err)
	} else {
		res, err = r.serveCharge(ctx, method, checkRequest(charge, req.IdempotencyKey), req.SelfPaced)
	}
	if err != nil {
		return nil, err
	}
	return &throttlekitv1.CheckManyResponse{Decisions: wire.DecisionsToProto(res.Decisions)}, nil
}

// serveCharge authorizes and decides req, which is the request of a client's call of method. Unless isSelfPaced is true, the
// response waits for the delay of a leaky bucket. The error is a status error.
func (r *RateLimiter) serveCharge(ctx context.Context, method string, req *decide.Request, isSelfPaced bool) (decide.Result, error) {
	if err := r.guard.AuthorizeCharge(ctx, method, req); err != nil {
		return decide.Result{}, err
	}
	req.ChargesInAdvance = true
	if isSelfPaced {
		return r.services.Decide(ctx, req)
	}
	return r.services.DecideAndPace(ctx, req)
}

// checkRequest returns the request for a check, which may be paid from the node's credits, and to
// which the node's fail mode applies.
func checkRequest(charge fsm.Charge, idempotencyKey string) *decide.Request {
	return &decide.Request{
		Charge: charge, Once: decide.Once{Key: idempotencyKey}, Credits: decide.ConfiguredCredits, FailMode: decide.UseFailMode,
	}
}

// Debit records tokens that have already been spent.
func (r *RateLimiter) Debit(ctx context.Context, req *throttlekitv1.DebitRequest) (*throttlekitv1.DebitResponse, error) {
	d, err := r.decideOne(ctx, throttlekitv1.RateLimiter_Debit_FullMethodName, wire.DebitCommand(req), req.IdempotencyKey)
	if err != nil {
		return nil, err
	}
	return &throttlekitv1.DebitResponse{Decision: d}, nil
}

// Peek returns the decision that a check with a cost of 1 would get, without charging anything.
func (r *RateLimiter) Peek(ctx context.Context, req *throttlekitv1.PeekRequest) (*throttlekitv1.PeekResponse, error) {
	d, err := r.decideOne(ctx, throttlekitv1.RateLimiter_Peek_FullMethodName, wire.PeekCommand(req), "")
	if err != nil {
		return nil, err
	}
	return &throttlekitv1.PeekResponse{Decision: d}, nil
}

// decideOne has the cluster decide a charge with one part.
func (r *RateLimiter) decideOne(ctx context.Context, method string, charge fsm.Charge, key string) (*throttlekitv1.Decision, error) {
	var res decide.Result
	err := charge.Validate()
	if err != nil {
		res, err = r.answerInvalid(ctx, method, charge.Parts[0].Policy, &charge, err)
	} else {
		req := &decide.Request{Charge: charge, Once: decide.Once{Key: key}}
		if charge.Mode == fsm.ModeTest {
			// The owner still answers the test. The node only subtracts what it has admitted and not yet reported.
			req.Credits = decide.ConfiguredCredits
		}
		res, err = r.serveCharge(ctx, method, req, true)
	}
	if err != nil {
		return nil, err
	}
	return wire.DecisionToProto(&res.Decisions[0]), nil
}

// answerInvalid answers a request under the named policy that is no valid charge, as the
// ThrottleKit contract specifies. An error about the policy takes precedence over invalid, which
// may be nil. A check without keys has no decisions, and a check whose cost is above every possible
// limit is denied. (The reference implementation treats such a cost as an error, and so allows the
// check if its fail mode is open.)
func (r *RateLimiter) answerInvalid(ctx context.Context, method, name string, charge *fsm.Charge, invalid error) (decide.Result, error) {
	begin := time.Now()
	probe := fsm.Charge{Parts: []fsm.Part{{Policy: name, Cost: 1}}, Mode: fsm.ModeTest, Operation: charge.Operation}
	if err := r.guard.CheckCharge(incoming.FromContext(ctx).Caller, method, &probe); err != nil {
		return decide.Result{}, err
	}
	r.catalog.Refresh()
	e := r.catalog.Lookup(name)
	if e == nil || !e.Serves(charge.Operation) { // Only the leader can be sure of that.
		tested, err := r.router.Execute(ctx, &decide.Request{Charge: probe, Caller: decide.Caller{Method: method}})
		if err != nil {
			return decide.Result{}, rpcerr.Public(err, r.log)
		}
		e = &catalog.Entry{Policy: policy.Policy{Name: name}, ReportedLimit: tested.Decisions[0].Limit}
	}
	hasPossibleCost := len(charge.Parts) > 0 && charge.Parts[0].Cost <= strategy.MaxCost
	if invalid == nil && hasPossibleCost {
		invalid = charge.Validate()
	}
	if invalid != nil {
		return decide.Result{}, rpcerr.Public(invalid, r.log)
	}
	denial := strategy.Decision{Reason: strategy.ReasonTooLarge, Limit: e.ReportedLimit} // ResetAt is 0, as nothing was evaluated.
	if e.Shadow {
		denial.AdmitInShadow()
	}
	var res decide.Result
	for _, p := range charge.Parts {
		r.recorder.Decision(ctx, e.Name, e.ContractStrategy(), p.Key, p.Cost, denial, time.Since(begin))
		res.Decisions = append(res.Decisions, denial)
	}
	return res, nil
}
