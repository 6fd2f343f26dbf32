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
	"github.com/tkcoord/tkcoord/server/admission"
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
	// policies, and of keys that this node knows to be blocked, are still denied.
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
	begin := time.Now()
	shortenKeys(req)
	c, err := newCall(ctx, req)
	if err != nil {
		return nil, publicStatus(err, r.log)
	}
	if !req.SelfPaced {
		req.MaxDelayMs = r.boundDelay(ctx, c, req.Policy, req.MaxDelayMs)
		for _, p := range req.Also {
			req.MaxDelayMs = r.boundDelay(ctx, c, p.Policy, req.MaxDelayMs)
		}
	}
	res, err := r.checkParts(ctx, begin, c, req)
	if err != nil || req.SelfPaced || res.Decision.GetDelayMs() == 0 {
		return res, err
	}
	if err := r.holdResponse(ctx, c, append(res.Parts, res.Decision)); err != nil {
		return nil, err
	}
	return res, nil
}

// checkParts decides the call c of Check, which arrived at begin.
func (r *RateLimiter) checkParts(
	ctx context.Context, begin time.Time, c *call, req *throttlekitv1.CheckRequest,
) (*throttlekitv1.CheckResponse, error) {
	if wire.IsStack(req) {
		return r.checkStack(ctx, begin, c, req)
	}
	all, err := r.checkKeys(ctx, begin, c, []string{req.GetKey()}, wire.Cost(req.GetCost()))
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
	begin := time.Now()
	for i, key := range req.Keys {
		req.Keys[i] = escrow.KeyOf(key)
	}
	c, err := newCall(ctx, req)
	if err != nil {
		return nil, publicStatus(err, r.log)
	}
	if !req.SelfPaced {
		req.MaxDelayMs = r.boundDelay(ctx, c, req.Policy, req.MaxDelayMs)
	}
	all, err := r.checkKeys(ctx, begin, c, req.GetKeys(), wire.Cost(req.GetCost()))
	if err == nil && !req.SelfPaced {
		err = r.holdResponse(ctx, c, all)
	}
	if err != nil {
		return nil, err
	}
	return &throttlekitv1.CheckManyResponse{Decisions: all}, nil
}

// checkKeys decides the call c of Check or CheckMany, which arrived at begin. It obtains a decision for
// each key and records the decisions for monitoring. If that fails, it applies the fail mode.
func (r *RateLimiter) checkKeys(
	ctx context.Context, begin time.Time, c *call, keys []string, cost int64,
) ([]*throttlekitv1.Decision, error) {
	e := r.dispatcher.catalog.find(c.policy())
	all, err := r.decideLocallyOrDispatch(ctx, e, c, keys, cost)
	if err != nil {
		return r.applyFailMode(ctx, begin, e, c, len(keys), false, err)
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
// answered at once. e is the policy's catalog entry, or nil. A check with an idempotency key goes
// to the leader, because only the log recognizes a repeat, and so does one that names a plan.
func (r *RateLimiter) decideLocallyOrDispatch(
	ctx context.Context, e *catalogEntry, c *call, keys []string, cost int64,
) ([]*throttlekitv1.Decision, error) {
	known := e != nil && e.Serves(policy.Check)
	if (!r.isDecidedLocally(e) || c.idempotencyKey != "" || c.namesLimit()) && !(known && needsNoDecision(keys, cost)) {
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
// check is denied. If failClosed is true, it is always denied. All other errors are returned to the
// client.
func (r *RateLimiter) applyFailMode(
	ctx context.Context, begin time.Time, e *catalogEntry, c *call, keys int, failClosed bool, err error,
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
	if e == nil || !e.Serves(c.neededOperation()) || errors.Is(ctx.Err(), context.Canceled) {
		// There is no policy whose limit the response could report, or the client has gone.
		return nil, public
	}
	outage := r.noteUndecided(ctx, begin, keys, err)
	// A federated check never fails open. The tier denies it during an outage, and a check that
	// times out before the tier has done so must get the same result.
	allowed := outage && r.failMode == FailOpen && e.Kind != policy.Federated && !failClosed
	r.log.Debug("check answered without a decision", "policy", e.Name, "allowed", allowed, "err", err)
	d := strategy.Decision{Allowed: allowed, Reason: strategy.ReasonUnavailable, Limit: e.reportedLimit}
	retry := unavailableRetryDelay
	if r.isOverload(err) {
		d.Reason, retry = strategy.ReasonOverloaded, admission.RetryDelay
	}
	switch {
	case r.dispatcher.isInShadow(c):
		d = e.undecidedInShadow(d.Reason)
	case allowed:
		d.Remaining = d.Limit
	default:
		d.CorrectRetryAfter(retry.Milliseconds())
	}
	all := repeatDecision(keys, wire.DecisionToProto(&d))
	if err := r.dispatcher.keepBlocks(c, all); err != nil {
		return nil, publicStatus(err, r.log)
	}
	for _, res := range all {
		r.recorder.recordOutcome(ctx, e, "", res)
	}
	return all, nil
}

// keepBlocks replaces each of the fail mode's decisions on the check c by a denial if this node's replica
// says that the key is blocked. It fails if c names a plan that the replica does not know, so that the fail
// mode does not hide a misspelled name.
func (d *dispatcher) keepBlocks(c *call, decisions []*throttlekitv1.Decision) (err error) {
	// requests has the parts of each decision.
	var requests [][]fsm.Part
	anyOf := false
	switch req := c.req.(type) {
	case *throttlekitv1.CheckManyRequest:
		for _, key := range req.Keys {
			requests = append(requests, []fsm.Part{{Policy: req.Policy, Key: key, Requested: policy.Requested{Plan: req.Plan}}})
		}
	case *throttlekitv1.CheckRequest:
		requests, anyOf = [][]fsm.Part{{wire.PartFromProto(req)}}, req.AnyOf
		for _, p := range req.Also {
			requests[0] = append(requests[0], wire.PartFromProto(p))
		}
	}
	now := d.node.ClusterTime()
	d.node.Replica().Query(func(m *fsm.Machine) {
		for i, parts := range requests {
			var blocks []strategy.Decision
			for _, p := range parts {
				switch s, failure := m.Keys().Describe(p.Policy, p.Key, p.Requested, now); {
				case errors.Is(failure, fsm.ErrUnknownPlan):
					err = failure
				case s.Decision.Reason == strategy.ReasonBlocked && !s.Decision.Allowed:
					blocks = append(blocks, s.Decision)
				}
			}
			if len(blocks) == len(parts) || len(blocks) > 0 && !anyOf {
				decisions[i] = wire.DecisionToProto(new(strategy.Combine(strategy.All, blocks).Decision()))
			}
		}
	})
	return err
}

// unavailableRetryDelay is the retry time of a check that is refused because the cluster cannot decide.
// It is about the duration of an election.
const unavailableRetryDelay = time.Second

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

// denialFor returns the denial of a cost above every possible limit under the named policy. Its field
// reset_at is 0, because the policy was not evaluated.
func (d *dispatcher) denialFor(name string) *throttlekitv1.Decision {
	e := d.catalog.find(name)
	if e == nil { // The policy has just been deleted.
		e = &catalogEntry{}
	}
	denial := strategy.Decision{Reason: strategy.ReasonTooLarge, Limit: e.reportedLimit}
	if e.Shadow {
		denial.AdmitInShadow()
	}
	return wire.DecisionToProto(&denial)
}

// needsNoDecision reports whether the result of a check is known in advance: the check has no keys,
// or its cost is above every possible limit and is therefore always denied. (The ThrottleKit
// reference implementation treats such a cost as an error, and so allows the check if its fail mode
// is open.)
func needsNoDecision(keys []string, cost int64) bool {
	return len(keys) == 0 || cost > strategy.MaxCost
}

func repeatDecision(n int, d *throttlekitv1.Decision) []*throttlekitv1.Decision {
	all := make([]*throttlekitv1.Decision, n)
	for i := range all {
		all[i] = d
	}
	return all
}
