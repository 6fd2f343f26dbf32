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
	all, err := r.check(ctx, req, []string{req.GetKey()}, wire.Cost(req.GetCost()))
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
	all, err := r.check(ctx, req, req.GetKeys(), wire.Cost(req.GetCost()))
	if err != nil {
		return nil, err
	}
	return &throttlekitv1.CheckManyResponse{Decisions: all}, nil
}

// check returns a decision for each key.
func (r *RateLimiter) check(ctx context.Context, req proto.Message, keys []string, cost int64) ([]*throttlekitv1.Decision, error) {
	begin := time.Now()
	c, err := newCall(ctx, req)
	if err != nil {
		return nil, publicStatus(err, r.log)
	}
	e := r.door.catalog.find(c.policy())
	all, err := r.decide(ctx, e, c, keys, cost)
	if err != nil {
		return r.failed(ctx, begin, e, c, len(keys), err)
	}
	r.door.sign(ctx, c)
	if e == nil { // it was new to this node
		r.door.catalog.refresh()
		e = r.door.catalog.find(c.policy())
	}
	if e != nil && len(all) > 0 {
		took := time.Since(begin) / time.Duration(len(all))
		for i, d := range all {
			r.record.Decision(ctx, e.Name, e.Strategy, keys[i], cost, wire.DecisionFromProto(d), took)
		}
	}
	return all, nil
}

// decide decides a check at this node if the policy allows that, and otherwise at the
// leader. Checks that this node decides count again if they are repeated, also with an
// idempotency key.
func (r *RateLimiter) decide(ctx context.Context, e *listing, c *call, keys []string, cost int64) ([]*throttlekitv1.Decision, error) {
	known := e != nil && e.Serves(policy.Check)
	local := known && r.tier != nil && e.DecidedByNodes() && r.door.node.Serving() == nil
	if !local && !(known && impossible(keys, cost)) {
		if err := r.door.run(ctx, c); err != nil {
			return nil, err
		}
		return decisions(c.res), nil
	}
	if cmd, err := r.door.translate(c); err != nil {
		return nil, err
	} else if cmd == nil {
		return decisions(c.res), nil
	}
	ctx, cancel, _ := patience(ctx)
	defer cancel()
	return checkHere(ctx, r.tier, &e.Policy, keys, cost)
}

// decisions returns those in the response to Check or CheckMany.
func decisions(res proto.Message) []*throttlekitv1.Decision {
	if one, ok := res.(*throttlekitv1.CheckResponse); ok {
		return []*throttlekitv1.Decision{one.Decision}
	}
	return res.(*throttlekitv1.CheckManyResponse).Decisions
}

// failed answers a check that arrived at begin and ended with an error. If nobody could decide the check, the fail mode answers
// during an outage, and otherwise the check is denied. Other errors are returned to the client.
func (r *RateLimiter) failed(
	ctx context.Context, begin time.Time, e *listing, c *call, keys int, err error,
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
		r.door.catalog.refresh()
		e = r.door.catalog.find(c.policy())
	}
	if e == nil || !e.Serves(policy.Check) || errors.Is(ctx.Err(), context.Canceled) {
		return nil, public // without a policy there is no limit to answer with, or the client is gone
	}
	outage := r.isOutage(ctx, begin, err)
	if outage || !r.door.knowsLeader() { // A caller's deadline alone must not raise the alert for undecided checks.
		r.undecided(keys)
	}
	// The tier denies a federated check during an outage, so a check that ends before that denial is denied too.
	allowed := outage && r.fail == FailOpen && e.Kind != policy.Federated
	r.log.Debug("check answered without a decision", "policy", e.Name, "allowed", allowed, "err", err)
	return repeated(keys, undecided(e.ceiling, allowed)), nil
}

func checkOne(_ *door, req *throttlekitv1.CheckRequest) (fsm.Command, error) {
	if !wire.IsStack(req) && impossible([]string{req.GetKey()}, wire.Cost(req.GetCost())) {
		return nil, nil
	}
	return wire.CheckCommand(req)
}

func checkedOne(d *door, req *throttlekitv1.CheckRequest, a *transport.Applied) (*throttlekitv1.CheckResponse, error) {
	if a == nil {
		return &throttlekitv1.CheckResponse{Decision: d.denial(req.GetPolicy())}, nil
	}
	return wire.CheckResponse(req, &a.Result)
}

func checkMany(_ *door, req *throttlekitv1.CheckManyRequest) (fsm.Command, error) {
	cmd, err := wire.CheckManyCommand(req)
	if err != nil || impossible(cmd.Keys, cmd.Cost) {
		return nil, err
	}
	return cmd, nil
}

func checkedMany(d *door, req *throttlekitv1.CheckManyRequest, a *transport.Applied) (*throttlekitv1.CheckManyResponse, error) {
	if a == nil {
		return &throttlekitv1.CheckManyResponse{Decisions: repeated(len(req.GetKeys()), d.denial(req.GetPolicy()))}, nil
	}
	res := &throttlekitv1.CheckManyResponse{Decisions: wire.DecisionsToProto(a.Decisions)}
	for i, err := range a.KeyErrs {
		if err != nil { // a bound; the other keys were charged, so that this is no error
			res.Decisions[i] = d.denial(req.GetPolicy())
		}
	}
	return res, nil
}

// denial is a decision that nobody made and that allows nothing.
func (d *door) denial(name string) *throttlekitv1.Decision {
	e := d.catalog.find(name)
	if e == nil { // it was deleted a moment ago
		e = &listing{}
	}
	return undecided(e.ceiling, false)
}

// impossible reports whether a check needs no decision: it has no keys, or a cost that
// is above every limit and so always denied. (The reference has an error for such a
// cost, and then allows it if its fail mode is open.)
func impossible(keys []string, cost int64) bool { return len(keys) == 0 || cost > strategy.MaxCost }

// undecided is the answer when nobody could decide. Its reset_at is 0.
func undecided(limit int64, allowed bool) *throttlekitv1.Decision {
	d := &throttlekitv1.Decision{Allowed: allowed, Limit: limit}
	if allowed {
		d.Remaining = d.Limit
	}
	return d
}

func repeated(n int, d *throttlekitv1.Decision) []*throttlekitv1.Decision {
	all := make([]*throttlekitv1.Decision, n)
	for i := range all {
		all[i] = d
	}
	return all
}
