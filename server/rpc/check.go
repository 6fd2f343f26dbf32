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

// A FailMode determines the response of Check and CheckMany when the cluster cannot decide, because
// the leader is unreachable or does not respond. A check that merely exceeded its own short
// deadline, or that timed out under overload, is denied in both modes.
type FailMode string

const (
	// FailClosed denies such checks, so that no limit is ever exceeded.
	FailClosed FailMode = "closed"
	// FailOpen allows such checks, so limits are not enforced during an outage. Checks of federated
	// policies are still denied.
	FailOpen FailMode = "open"
)

// A localTier decides checks on this node from leased credits. It is used for the policies for
// which policy.Policy.LeasedByNodes is true.
type localTier interface {
	Check(ctx context.Context, p *policy.Policy, key string, cost int64) (strategy.Decision, error)
	CheckAll(ctx context.Context, parts []policy.Part) (strategy.StackDecision, error)
}

// Check charges a cost to a key if the policy allows it. A denied check is charged nothing.
func (r *RateLimiter) Check(ctx context.Context, req *throttlekitv1.CheckRequest) (*throttlekitv1.CheckResponse, error) {
	shortenKeys(req)
	if wire.IsStack(req) {
		return r.checkStack(ctx, req)
	}
	all, err := r.checkKeys(ctx, req, []string{req.GetKey()}, wire.Cost(req.GetCost()))
	if err != nil {
		return nil, err
	}
	return &throttlekitv1.CheckResponse{Decision: all[0]}, nil
}

// shortenKeys replaces the long keys in req by their hashes.
func shortenKeys(req *throttlekitv1.CheckRequest) {
	req.Key = escrow.KeyOf(req.Key)
	for _, p := range req.Also {
		p.Key = escrow.KeyOf(p.Key)
	}
}

// CheckMany checks several keys in order, at the same instant, and returns a separate decision for
// each key.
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

// checkKeys implements Check and CheckMany. It obtains a decision for each key and records the
// decisions for monitoring. If that fails, it applies the fail mode.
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
	took := time.Since(begin)
	for i, d := range all {
		r.recordDecision(ctx, c.policy(), keys[i], cost, d, took/time.Duration(len(all)))
	}
	return all, nil
}

// recordDecision records the decision for one key, unless its policy has just been deleted.
func (r *RateLimiter) recordDecision(ctx context.Context, name, key string, cost int64, d *throttlekitv1.Decision, took time.Duration) {
	e := r.dispatcher.catalog.find(name)
	if e == nil { // The catalog may be behind the replica.
		r.dispatcher.catalog.refresh()
		e = r.dispatcher.catalog.find(name)
	}
	if e != nil {
		r.recorder.Decision(ctx, e.Name, e.Strategy, key, cost, wire.DecisionFromProto(d), took)
	}
}

// recordCheck records the response to a check of one key or a stack.
func (r *RateLimiter) recordCheck(
	ctx context.Context, req *throttlekitv1.CheckRequest, res *throttlekitv1.CheckResponse, took time.Duration,
) {
	if !wire.IsStack(req) {
		r.recordDecision(ctx, req.Policy, req.Key, wire.Cost(req.Cost), res.Decision, took)
	} else if cmd, err := wire.StackCommand(req); err == nil {
		r.recorder.StackDecision(ctx, r.dispatcher.catalog.resolveCurrentParts(cmd), wire.StackDecisionFromProto(res), took)
	}
}

// isDecidedLocally reports whether this node's tier decides the checks of a policy. e may be nil.
func (r *RateLimiter) isDecidedLocally(e *catalogEntry) bool {
	return e != nil && e.Serves(policy.Check) && r.tier != nil && e.LeasedByNodes() && r.dispatcher.node.Serving() == nil
}

// decideLocallyOrDispatch decides a check on this node's tier if the policy allows that, and
// otherwise dispatches the check to the leader. A check for which needsNoDecision is true is
// answered at once. e is the policy's catalog entry, or nil. The tier ignores idempotency keys, so
// a repeated check that is decided locally counts again.
func (r *RateLimiter) decideLocallyOrDispatch(
	ctx context.Context, e *catalogEntry, c *call, keys []string, cost int64,
) ([]*throttlekitv1.Decision, error) {
	known := e != nil && e.Serves(policy.Check)
	if !r.isDecidedLocally(e) && !(known && needsNoDecision(keys, cost)) {
		if err := r.dispatcher.dispatch(ctx, c); err != nil {
			return nil, err
		}
		return decisionsIn(c.res), nil
	}
	// The command is not proposed. Building it validates the request, and sets the response if the
	// check needs no decision.
	if cmd, err := r.dispatcher.buildCommand(c); err != nil {
		return nil, err
	} else if cmd == nil {
		return decisionsIn(c.res), nil
	}
	ctx, cancel, _ := withDispatchTimeout(ctx)
	defer cancel()
	return checkOnTier(ctx, r.tier, &e.Policy, keys, cost)
}

// decisionsIn returns the decisions in a CheckResponse or a CheckManyResponse.
func decisionsIn(res proto.Message) []*throttlekitv1.Decision {
	if one, ok := res.(*throttlekitv1.CheckResponse); ok {
		return []*throttlekitv1.Decision{one.Decision}
	}
	return res.(*throttlekitv1.CheckManyResponse).Decisions
}

// applyFailMode produces the response to a check that arrived at begin and failed with err. If the
// cluster could not decide the check, the fail mode decides it during an outage, and otherwise the
// check is denied. All other errors are returned to the client.
func (r *RateLimiter) applyFailMode(
	ctx context.Context, begin time.Time, e *catalogEntry, c *call, keys int, err error,
) ([]*throttlekitv1.Decision, error) {
	public := publicStatus(err, r.log)
	// The fail mode does not apply to errors that are the request's fault.
	switch status.Code(public) {
	case codes.NotFound, codes.Unimplemented, codes.InvalidArgument, codes.PermissionDenied, codes.Unauthenticated:
		return nil, public
	}
	if why := reason.Of(public); why == reason.Exhausted || why == reason.Overloaded {
		return nil, public
	}
	if e == nil { // The catalog may be behind the replica.
		r.dispatcher.catalog.refresh()
		e = r.dispatcher.catalog.find(c.policy())
	}
	if e == nil || !e.Serves(policy.Check) || errors.Is(ctx.Err(), context.Canceled) {
		// There is no policy whose limit the response could report, or the client has gone.
		return nil, public
	}
	outage := r.noteUndecided(ctx, begin, keys, err)
	// A federated check never fails open. The tier denies it during an outage, and a check that
	// times out before the tier has done so must get the same result.
	allowed := outage && r.failMode == FailOpen && e.Kind != policy.Federated
	r.log.Debug("check answered without a decision", "policy", e.Name, "allowed", allowed, "err", err)
	return repeatDecision(keys, fallbackDecision(e.reportedLimit, allowed)), nil
}

// noteUndecided counts the keys of a check that arrived at begin and that the cluster failed to decide
// with err. It returns the result of isOutage.
func (r *RateLimiter) noteUndecided(ctx context.Context, begin time.Time, keys int, err error) (outage bool) {
	outage = r.isOutage(ctx, begin, err)
	if outage || !r.dispatcher.knowsLeader() { // A caller's deadline alone must not raise the alert for undecided checks.
		r.countUndecided(keys)
	}
	return outage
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
	return &throttlekitv1.CheckManyResponse{Decisions: wire.DecisionsToProto(a.Decisions)}, nil
}

// denialFor returns a denial under the named policy, for a check that was rejected without
// evaluating the policy.
func (d *dispatcher) denialFor(name string) *throttlekitv1.Decision {
	e := d.catalog.find(name)
	if e == nil { // The policy has just been deleted.
		e = &catalogEntry{}
	}
	return fallbackDecision(e.reportedLimit, false)
}

// needsNoDecision reports whether the result of a check is known in advance: the check has no keys,
// or its cost is above every possible limit and is therefore always denied. (The ThrottleKit
// reference implementation treats such a cost as an error, and so allows the check if its fail mode
// is open.)
func needsNoDecision(keys []string, cost int64) bool {
	return len(keys) == 0 || cost > strategy.MaxCost
}

// fallbackDecision returns the decision for a check that was not evaluated against its policy. The
// reset_at field is 0.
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
