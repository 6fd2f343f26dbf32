package rpc

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/api/wire"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// checkStack implements Check for a stack, which is a request with several parts or with a limit
// override.
func (r *RateLimiter) checkStack(
	ctx context.Context, begin time.Time, c *call, req *throttlekitv1.CheckRequest,
) (*throttlekitv1.CheckResponse, error) {
	cmd, err := wire.StackCommand(req)
	if err != nil {
		return nil, publicStatus(err, r.log)
	}
	res, err := r.decideStack(ctx, c, cmd)
	parts := r.dispatcher.catalog.resolveCurrentParts(cmd)
	if err != nil {
		if parts == nil { // NB: The fail mode must not hide a misspelled policy name.
			return nil, publicStatus(err, r.log)
		}
		all, err := r.applyFailMode(ctx, begin, nil, c, 1, mustFailClosed(parts, cmd.Any), err)
		if err != nil {
			return nil, err
		}
		return &throttlekitv1.CheckResponse{Decision: all[0]}, nil
	}
	r.recorder.StackDecision(ctx, parts, wire.StackDecisionFromProto(res), time.Since(begin))
	return res, nil
}

// stackCommand converts c, a call of Check with any number of parts, to a valid command.
func (c *call) stackCommand() (*fsm.Stack, error) {
	return wire.StackCommand(c.req.(*throttlekitv1.CheckRequest), c.requestedLimits...)
}

// addRequestedLimits returns cmd, the command for the request of c, with c.requestedLimits.
func (c *call) addRequestedLimits(cmd fsm.Command) (fsm.Command, error) {
	switch cmd := cmd.(type) {
	case *fsm.Check, *fsm.Stack:
		if c.number == checkOperation {
			return c.stackCommand()
		}
	case *fsm.Consume:
		wire.SetRequestedLimits(cmd.Parts, c.requestedLimits)
		return cmd, cmd.Validate()
	case *fsm.AdjustKey:
		cmd.Requested.Limit = c.requestedLimits[0]
		return cmd, cmd.Validate()
	}
	return cmd, nil
}

// mustFailClosed reports whether an undecided stack must be denied even under FailOpen. A federated
// part is always denied during an outage, so one such part denies the stack. If anyOf is true, the
// stack is denied only if all parts are federated.
func mustFailClosed(parts []policy.Part, anyOf bool) bool {
	if anyOf {
		return !slices.ContainsFunc(parts, func(p policy.Part) bool { return !p.FailsClosed() })
	}
	return slices.ContainsFunc(parts, func(p policy.Part) bool { return p.FailsClosed() })
}

// stackResponse returns the response of a dispatched check. It fails if the response does not cover
// all parts, as happens if the leader runs a version without stacks and has decided only the first
// part.
func stackResponse(c *call) (*throttlekitv1.CheckResponse, error) {
	req, res := c.req.(*throttlekitv1.CheckRequest), c.res.(*throttlekitv1.CheckResponse)
	if wire.IsStack(req) && (len(res.Parts) != 1+len(req.Also) || int(res.BindingPart) > len(req.Also)) {
		return nil, fmt.Errorf("the leader decided only %d of %d parts: %w", len(res.Parts), 1+len(req.Also), fsm.ErrUnsupported)
	}
	return res, nil
}

// decideStack decides a stack on this node's tier if all parts may use leased credits, and
// otherwise dispatches it to the leader. A stack with an idempotency key, or one that need not
// charge all of its parts (cmd.Any), always goes to the leader, because only the log can provide
// those semantics.
func (r *RateLimiter) decideStack(ctx context.Context, c *call, cmd *fsm.Stack) (*throttlekitv1.CheckResponse, error) {
	if r.tier != nil && c.idempotencyKey == "" && !cmd.Any && r.dispatcher.node.Serving() == nil {
		if parts := r.dispatcher.catalog.resolveParts(cmd); parts != nil && !slices.ContainsFunc(parts,
			func(p policy.Part) bool { return !p.UsesLeasedCredits() }) {
			ctx, cancel, _ := withDispatchTimeout(ctx)
			defer cancel()
			v, err := r.tier.CheckAll(ctx, parts)
			if err != nil {
				return nil, err
			}
			return wire.StackDecisionToProto(c.req.(*throttlekitv1.CheckRequest), v), nil
		}
	}
	if err := r.dispatcher.dispatch(ctx, c); err != nil {
		return nil, err
	}
	return stackResponse(c)
}

// CheckStack asks the leader to decide 1 to fsm.MaxParts parts in one command, which charges all of
// them or none. Like a client's check, it waits for a leader.
func (s *Server) CheckStack(ctx context.Context, parts []policy.Part) (strategy.StackDecision, error) {
	// NB: An idempotency key in ctx belongs to another request.
	c, err := newCall(context.Background(), wire.CheckRequest(parts))
	if err == nil {
		c.requestedLimits = wire.RequestedLimits(parts)
		err = s.limiter.dispatcher.dispatch(withCaller(ctx, nil), c)
	}
	if err != nil {
		return strategy.StackDecision{}, err
	}
	res, err := stackResponse(c)
	if err != nil {
		return strategy.StackDecision{}, err
	}
	return wire.StackDecisionFromProto(res), nil
}

// StackDecision records the decision of a stack. An allowed stack is counted under the parts that
// were charged, and a denied stack under the parts that denied it. The binding part is recorded
// last, so that the span describes it.
func (r *Recorder) StackDecision(ctx context.Context, parts []policy.Part, v strategy.StackDecision, took time.Duration) {
	if len(parts) != len(v.Parts) {
		return // A policy has been deleted in the meantime.
	}
	for n := range parts {
		i := (v.Binding + 1 + n) % len(parts)
		p, d := &parts[i], v.Parts[i]
		if d.Shadowed() && !d.Reason.Undecided() && v.Decision().Reason == strategy.ReasonNone {
			continue // Another part of an any_of stack has allowed the request, so enforcement would have changed nothing.
		}
		if d.Allowed == v.Parts[v.Binding].Allowed {
			r.Decision(ctx, p.Policy.Name, p.Policy.Strategy, p.Key, p.Cost, d, took)
		}
	}
}

// extraParts returns the parts of a stack after the first one. It returns nil for any request other
// than a CheckRequest or a ReserveRequest, of whose parts it returns only the policies.
func extraParts(req any) (parts []*throttlekitv1.Part) {
	if reserve, ok := req.(*tkcoordv1.ReserveRequest); ok && len(reserve.Parts) > 1 {
		for _, p := range reserve.Parts[1:] {
			parts = append(parts, &throttlekitv1.Part{Policy: p.GetPolicy()})
		}
		return parts
	}
	check, _ := req.(*throttlekitv1.CheckRequest)
	return check.GetAlso()
}

// resolveCurrentParts is like resolveParts, but refreshes the catalog before it returns nil, because
// the catalog may be behind the replica.
func (c *catalog) resolveCurrentParts(cmd *fsm.Stack) []policy.Part {
	if parts := c.resolveParts(cmd); parts != nil {
		return parts
	}
	c.refresh()
	return c.resolveParts(cmd)
}

// resolveParts returns the parts of cmd with their policies. It returns nil if any of the policies
// is unknown or cannot be a part of a stack.
func (c *catalog) resolveParts(cmd *fsm.Stack) []policy.Part {
	parts := make([]policy.Part, len(cmd.Parts))
	for i, p := range cmd.Parts {
		e := c.find(p.Policy)
		if e == nil || !e.Serves(policy.Charge) {
			return nil
		}
		parts[i] = policy.Part{Policy: &e.Policy, Key: p.Key, Cost: p.Cost, Limit: p.Limit, Requested: p.Requested, MaxDelay: cmd.MaxDelay}
	}
	return parts
}
