package rpc

import (
	"context"
	"errors"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/wire"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
	"github.com/tkcoord/tkcoord/transport"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

// A FailMode says how Check and CheckMany answer when nobody can decide,
// because no leader can be reached or it does not answer. A check that
// only ran out of its own short deadline is denied in both modes.
type FailMode string

const (
	FailClosed FailMode = "closed" // deny: no limit is ever exceeded
	FailOpen   FailMode = "open"   // allow: limits do not hold meanwhile
)

// A localTier decides checks at this node, for the policies with
// policy.Policy.DecidedByNodes.
type localTier interface {
	Check(ctx context.Context, p *policy.Policy, key string, cost int64) (strategy.Decision, error)
	CheckAll(ctx context.Context, parts []policy.Part) (strategy.StackDecision, error)
	Recall(policy, key string)
}

// Check spends a cost on a key, or denies that and spends nothing.
func (r *RateLimiter) Check(ctx context.Context, req *throttlekitv1.CheckRequest) (*throttlekitv1.CheckResponse, error) {
	req.Key = escrow.KeyOf(req.Key)
	if wire.IsStack(req) {
		return r.checkStack(ctx, req)
	}
	all, err := r.checkKeys(ctx, req, []string{req.GetKey()}, wire.Cost(req.GetCost()))
	if err != nil {
		return nil, err
	}
	return &throttlekitv1.CheckResponse{Decision: all[0]}, nil
}

// CheckMany checks several keys in their order and at one instant. Each has a
// decision of its own.
func (r *RateLimiter) CheckMany(ctx context.Context, req *throttlekitv1.CheckManyRequest) (*throttlekitv1.CheckManyResponse, error) {
	for i, key := range req.Keys {
		req.Keys[i] = escrow.KeyOf(key)
	}
	all, err := r.checkKeys(ctx, req, req.GetKeys(), wire.Cost(req.GetCost()))
	if err != nil {
		return nil, err
	}
	return &throttlekitv1.CheckManyResponse{Decisions: all}, nil
}

// checkKeys returns a decision for each key.
func (r *RateLimiter) checkKeys(ctx context.Context, req proto.Message, keys []string, cost int64) ([]*throttlekitv1.Decision, error) {
	begin := time.Now()
	c, err := newCall(ctx, req)
	if err != nil {
		return nil, publicStatus(err, r.log)
	}
	e := r.dispatcher.catalog.find(c.policy())
	all, err := r.decideLocallyOrDispatch(ctx, e, c, keys, cost)
	if err != nil {
		return r.applyFailMode(ctx, begin, e, c, len(keys), err)
	}
	r.dispatcher.sendAnswersHeader(ctx, c)
	if e == nil { // it was new to this node
		r.dispatcher.catalog.refresh()
		e = r.dispatcher.catalog.find(c.policy())
	}
	if e != nil && len(all) > 0 {
		took := time.Since(begin) / time.Duration(len(all))
		for i, d := range all {
			r.recorder.Decision(ctx, e.Name, e.Strategy, keys[i], cost, wire.DecisionFromProto(d), took)
		}
	}
	return all, nil
}

// decideLocallyOrDispatch decides a check at this node if the policy allows that, and otherwise at the
// leader. Checks that this node decides count again if they are repeated, also with an
// idempotency key.
func (r *RateLimiter) decideLocallyOrDispatch(ctx context.Context, e *catalogEntry, c *call, keys []string, cost int64) ([]*throttlekitv1.Decision, error) {
	known := e != nil && e.Serves(policy.Check)
	local := known && r.tier != nil && e.DecidedByNodes() && r.dispatcher.node.Serving() == nil
	if !local && !(known && needsNoDecision(keys, cost)) {
		if err := r.dispatcher.dispatch(ctx, c); err != nil {
			return nil, err
		}
		return decisionsIn(c.res), nil
	}
	if cmd, err := r.dispatcher.buildCommand(c); err != nil {
		return nil, err
	} else if cmd == nil {
		return decisionsIn(c.res), nil
	}
	ctx, cancel, _ := withDispatchTimeout(ctx)
	defer cancel()
	return checkOnTier(ctx, r.tier, &e.Policy, keys, cost)
}

// decisionsIn returns those in the response to Check or CheckMany.
func decisionsIn(res proto.Message) []*throttlekitv1.Decision {
	if one, ok := res.(*throttlekitv1.CheckResponse); ok {
		return []*throttlekitv1.Decision{one.Decision}
	}
	return res.(*throttlekitv1.CheckManyResponse).Decisions
}

// applyFailMode answers a check that arrived at begin and ended with an error. If nobody could decide the check, the fail mode answers
// during an outage, and otherwise the check is denied. Other errors are returned to the client.
func (r *RateLimiter) applyFailMode(
	ctx context.Context, begin time.Time, e *catalogEntry, c *call, keys int, err error,
) ([]*throttlekitv1.Decision, error) {
	public := publicStatus(err, r.log)
	switch status.Code(public) {
	case codes.NotFound, codes.Unimplemented, codes.InvalidArgument, codes.PermissionDenied, codes.Unauthenticated:
		return nil, public
	}
	if reason.Of(public) == reason.Exhausted {
		return nil, public
	}
	if e == nil { // the catalog may be behind the replica
		r.dispatcher.catalog.refresh()
		e = r.dispatcher.catalog.find(c.policy())
	}
	if e == nil || !e.Serves(policy.Check) || errors.Is(ctx.Err(), context.Canceled) {
		return nil, public // without a policy there is no limit to answer with, or the client is gone
	}
	outage := r.isOutage(ctx, begin, err)
	if outage || !r.dispatcher.knowsLeader() { // A caller's deadline alone must not raise the alert for undecided checks.
		r.countUndecided(keys)
	}
	// The tier denies a federated check during an outage, so a check that ends before that denial is denied too.
	allowed := outage && r.failMode == FailOpen && e.Kind != policy.Federated
	r.log.Debug("check answered without a decision", "policy", e.Name, "allowed", allowed, "err", err)
	return repeatDecision(keys, fallbackDecision(e.reportedLimit, allowed)), nil
}

func checkCommand(_ *dispatcher, req *throttlekitv1.CheckRequest) (fsm.Command, error) {
	if !wire.IsStack(req) && needsNoDecision([]string{req.GetKey()}, wire.Cost(req.GetCost())) {
		return nil, nil
	}
	return wire.CheckCommand(req)
}

func checkResponse(d *dispatcher, req *throttlekitv1.CheckRequest, a *transport.Applied) (*throttlekitv1.CheckResponse, error) {
	if a == nil {
		return &throttlekitv1.CheckResponse{Decision: d.denialFor(req.GetPolicy())}, nil
	}
	return wire.CheckResponse(req, &a.Result)
}

func checkManyCommand(_ *dispatcher, req *throttlekitv1.CheckManyRequest) (fsm.Command, error) {
	cmd, err := wire.CheckManyCommand(req)
	if err != nil || needsNoDecision(cmd.Keys, cmd.Cost) {
		return nil, err
	}
	return cmd, nil
}

func checkManyResponse(d *dispatcher, req *throttlekitv1.CheckManyRequest, a *transport.Applied) (*throttlekitv1.CheckManyResponse, error) {
	if a == nil {
		return &throttlekitv1.CheckManyResponse{Decisions: repeatDecision(len(req.GetKeys()), d.denialFor(req.GetPolicy()))}, nil
	}
	res := &throttlekitv1.CheckManyResponse{Decisions: wire.DecisionsToProto(a.Decisions)}
	for i, err := range a.KeyErrs {
		if err != nil { // a bound; the other keys were charged, so that this is no error
			res.Decisions[i] = d.denialFor(req.GetPolicy())
		}
	}
	return res, nil
}

// denialFor is a decision that nobody made and that allows nothing.
func (d *dispatcher) denialFor(name string) *throttlekitv1.Decision {
	e := d.catalog.find(name)
	if e == nil { // it was deleted a moment ago
		e = &catalogEntry{}
	}
	return fallbackDecision(e.reportedLimit, false)
}

// needsNoDecision reports whether a check needs no decision: it has no keys, or a cost that
// is above every limit and so always denied. (The reference has an error for such a
// cost, and then allows it if its fail mode is open.)
func needsNoDecision(keys []string, cost int64) bool {
	return len(keys) == 0 || cost > strategy.MaxCost
}

// fallbackDecision is the answer when nobody could decide. Its reset_at is 0.
func fallbackDecision(limit int64, allowed bool) *throttlekitv1.Decision {
	d := &throttlekitv1.Decision{Allowed: allowed, Limit: limit}
	if allowed {
		d.Remaining = d.Limit
	}
	return d
}

func repeatDecision(n int, d *throttlekitv1.Decision) []*throttlekitv1.Decision {
	all := make([]*throttlekitv1.Decision, n)
	for i := range all {
		all[i] = d
	}
	return all
}
