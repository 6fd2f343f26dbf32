package rpc

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/api/wire"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
	"github.com/tkcoord/tkcoord/transport"
)

// The root cannot spend a region's guaranteed minimum. So when the root cannot be reached, is on a
// recovery hold, or has nothing left but the minimums, the region tries to pay for the forwarded request
// itself; see fsm.SpendMinimum. If that fails too, the first outcome stands.

// A minimumRequest describes a check, a debit or a consumption by its parts.
type minimumRequest struct {
	parts []*throttlekitv1.Part
	mode  fsm.SpendMode
	// anyOf is true for a stack that is admitted if any of its parts is.
	anyOf bool
}

// minimumRequestOf returns the parts of c. It returns none if c cannot spend a minimum.
func minimumRequestOf(c *call) (r minimumRequest) {
	switch req := c.req.(type) {
	case *throttlekitv1.CheckRequest:
		first := &throttlekitv1.Part{Policy: req.Policy, Key: req.Key, Cost: req.Cost, Plan: req.Plan, Limit: req.Limit}
		for _, p := range append([]*throttlekitv1.Part{first}, req.Also...) {
			part := &throttlekitv1.Part{Policy: p.Policy, Key: p.Key, Cost: wire.Cost(p.Cost), Plan: p.Plan, Limit: p.Limit}
			r.parts = append(r.parts, part)
		}
		if req.AnyOf {
			r.mode, r.anyOf = fsm.SpendEach, true
		}
	case *throttlekitv1.CheckManyRequest:
		r.mode = fsm.SpendEach
		for _, key := range req.Keys {
			r.parts = append(r.parts, &throttlekitv1.Part{Policy: req.Policy, Key: key, Cost: wire.Cost(req.Cost), Plan: req.Plan})
		}
	case *throttlekitv1.DebitRequest:
		r.parts = []*throttlekitv1.Part{{Policy: req.Policy, Key: req.Key, Cost: wire.Cost(req.Tokens), Plan: req.Plan}}
	case *tkcoordv1.ConsumeRequest:
		r.parts, r.mode = req.Parts, fsm.SpendIncurred
	}
	return r
}

// mayNeedMinimum reports whether c has failed with err because the region is cut off, and a guaranteed
// minimum of this region or of one above it may still admit c.
func (d *dispatcher) mayNeedMinimum(c *call, err error) (may bool) {
	if d.parent != nil && errors.Is(err, region.ErrParentUnreachable) && len(minimumRequestOf(c).parts) > 0 {
		d.node.Replica().Query(func(m *fsm.Machine) { may = m.Minimums().Has(c.firstPolicy()) })
	}
	return may
}

// forwardOrSpendMinimum is like forwardToParent, but pays from the region's guaranteed minimums for what
// the parent does not admit.
func (d *dispatcher) forwardOrSpendMinimum(ctx context.Context, c *call) error {
	err := d.forwardToParent(ctx, c)
	if ctx.Err() != nil || err != nil && !errors.Is(err, region.ErrParentUnreachable) && !errors.Is(err, transport.ErrOutcomeUnknown) {
		return err
	}
	var decisions []strategy.Decision
	if err == nil {
		decisions = partDecisions(c)
		if !slices.ContainsFunc(decisions, wouldDeny) {
			return nil
		}
	}
	r := minimumRequestOf(c)
	if d.hasTriedMinimum(c, &r) {
		return err
	}
	if err != nil {
		decisions = d.undecidedParts(r.parts)
	}
	places := d.partsForMinimum(c, &r, decisions)
	if len(places) == 0 {
		return err
	}
	paid, spend := d.spendMinimum(ctx, c, &r, places), false
	for n, x := range paid {
		if x.GetDecision().GetAllowed() {
			decisions[places[n]], spend = wire.DecisionFromProto(x.Decision), true
		}
	}
	if !spend {
		return err
	}
	return d.respondFromMinimum(c, decisions, err)
}

// hasTriedMinimum reports whether the region's log has already found that the minimum does not cover c. That
// is so for a single check under a policy that spends its minimum first.
func (d *dispatcher) hasTriedMinimum(c *call, r *minimumRequest) bool {
	if c.number != checkOperation || len(r.parts) != 1 {
		return false
	}
	e := d.catalog.find(r.parts[0].Policy)
	return e != nil && e.SpendsMinimumFirst() && r.parts[0].Plan == "" && !d.belongsToParent(c)
}

func wouldDeny(x strategy.Decision) bool { return x.WouldDeny() }

// partDecisions returns the decision of each part in the response to c.
func partDecisions(c *call) (all []strategy.Decision) {
	var decisions []*throttlekitv1.Decision
	switch res := c.res.(type) {
	case *throttlekitv1.CheckResponse:
		decisions = res.Parts
		if len(decisions) == 0 {
			decisions = []*throttlekitv1.Decision{res.Decision}
		}
	case *throttlekitv1.CheckManyResponse:
		decisions = res.Decisions
	case *throttlekitv1.DebitResponse:
		decisions = []*throttlekitv1.Decision{res.Decision}
	case *tkcoordv1.ConsumeResponse:
		for _, p := range res.Parts {
			decisions = append(decisions, p.Decision)
		}
	}
	for _, x := range decisions {
		all = append(all, wire.DecisionFromProto(x))
	}
	return all
}

// undecidedParts returns the decisions of parts that the root has not decided, which are denials except in
// shadow mode.
func (d *dispatcher) undecidedParts(parts []*throttlekitv1.Part) []strategy.Decision {
	all := make([]strategy.Decision, len(parts))
	for i, p := range parts {
		all[i].Reason = strategy.ReasonUnavailable
		all[i].CorrectRetryAfter(unavailableRetryDelay.Milliseconds())
		if e := d.catalog.find(p.Policy); e != nil && e.Shadow {
			all[i] = e.undecidedInShadow(strategy.ReasonUnavailable)
		} else if e != nil {
			all[i].Limit = e.reportedLimit
		}
	}
	return all
}

// partsForMinimum returns the indexes of the parts that the minimums should pay for, given the root's
// decisions. That is none if the node's replica shows that the minimums are used up.
func (d *dispatcher) partsForMinimum(c *call, r *minimumRequest, decisions []strategy.Decision) (places []int) {
	admits := func(x strategy.Decision) bool { return !x.WouldDeny() }
	if len(decisions) != len(r.parts) || r.anyOf && slices.ContainsFunc(decisions, admits) {
		return nil
	}
	// A retry must get the stored response, even if the first attempt has used up the minimum.
	mayBeRetry := c.batch != nil && !c.firstAttempt || c.idempotencyKey != "" && r.mode != fsm.SpendIncurred
	// The root has charged no part of a stack that it has denied.
	needsAll := r.mode == fsm.SpendAll && slices.ContainsFunc(decisions, func(x strategy.Decision) bool { return !x.Allowed })
	now := d.node.ClusterTime()
	d.node.Replica().Query(func(m *fsm.Machine) {
		minimums := m.Minimums()
		for i, p := range r.parts {
			// The root withholds the minimums from the limits that it knows, which a request may lower.
			namesLimit := p.Limit != 0 || i < len(c.requestedLimits) && c.requestedLimits[i] != 0
			mayPay := d.leavesMinimum(p.Policy, &decisions[i]) || needsAll && !decisions[i].WouldDeny()
			if mayPay && !namesLimit && (minimums.MayCover(p.Policy, p.Key, now) || mayBeRetry && minimums.Has(p.Policy)) {
				places = append(places, i)
			} else if needsAll && !decisions[i].Unenforced {
				places = nil
				return
			}
		}
	})
	return places
}

// leavesMinimum reports whether x is a denial under the named policy, enforced or not, that does not rule out
// the minimum.
func (d *dispatcher) leavesMinimum(name string, x *strategy.Decision) bool {
	switch x.Reason {
	case strategy.ReasonUnavailable, strategy.ReasonRecovering, strategy.ReasonLeasedElsewhere:
		return x.WouldDeny()
	case strategy.ReasonLimit, strategy.ReasonFairShare: // The tenants' budget at the root excludes the minimums.
		e := d.catalog.find(name)
		return x.WouldDeny() && e != nil && e.Kind == policy.Fair
	default:
		return false
	}
}

// spendMinimum charges the parts with the given indexes in this region's log, and returns a result for each
// of them. It returns nil if that fails.
func (d *dispatcher) spendMinimum(ctx context.Context, c *call, r *minimumRequest, places []int) []*tkcoordv1.Consumption {
	req := &tkcoordv1.SpendMinimumRequest{Mode: uint32(r.mode)}
	for _, i := range places {
		req.Parts = append(req.Parts, r.parts[i])
	}
	// A repetition of c derives the same key.
	key := ""
	if h := c.batch; h != nil {
		key = fmt.Sprintf("%x/%d/%x/%d/minimum", h.SequenceId, h.Number, h.Nonce, c.position)
	} else if c.idempotencyKey != "" {
		key = c.fullMethod + "\x00" + c.policy() + "\x00" + c.idempotencyKey
	}
	try := func(key string) (*call, error) {
		spend := &call{
			operation: operations[spendMinimumOperation], number: spendMinimumOperation, req: req, idempotencyKey: key, scope: c.scope,
			owner: c.owner,
		}
		return spend, d.dispatchInCluster(ctx, spend)
	}
	spend, err := try(key)
	if errors.Is(err, fsm.ErrExhausted) && key != "" { // The region cannot store more idempotency keys.
		spend, err = try("")
	}
	if res, _ := spend.res.(*tkcoordv1.ConsumeResponse); err == nil && len(res.GetParts()) == len(places) {
		if slices.ContainsFunc(res.Parts, func(p *tkcoordv1.Consumption) bool { return p.GetDecision().GetAllowed() }) {
			c.index, c.clock = spend.index, spend.clock
		}
		return res.Parts
	}
	return nil
}

// respondFromMinimum replaces the response to c by one with the given decisions of its parts. rootErr is
// the error of the forwarded call, or nil if c.res is the root's response.
func (d *dispatcher) respondFromMinimum(c *call, decisions []strategy.Decision, rootErr error) (err error) {
	c.wait = nil
	if c.needs != noPolicy {
		c.res, err = c.toResponse(d, c.req, &transport.Applied{Result: fsm.Result{Decisions: decisions}})
		return err
	}
	res := new(tkcoordv1.ConsumeResponse)
	for i := range decisions {
		part := &tkcoordv1.Consumption{Decision: wire.DecisionToProto(&decisions[i]), Balance: decisions[i].Remaining}
		if rootErr == nil {
			atRoot := c.res.(*tkcoordv1.ConsumeResponse).Parts[i]
			if wouldDeny(wire.DecisionFromProto(atRoot.Decision)) == decisions[i].WouldDeny() {
				part = atRoot
			}
		} else if decisions[i].WouldDeny() {
			part.Error = rootErr.Error()
		}
		res.Parts = append(res.Parts, part)
	}
	c.res = res
	return nil
}

func spendMinimumCommand(_ *dispatcher, req *tkcoordv1.SpendMinimumRequest) (fsm.Command, error) {
	return wire.SpendMinimumCommand(req)
}

func spendMinimumResponse(_ *dispatcher, _ *tkcoordv1.SpendMinimumRequest, a *transport.Applied) (*tkcoordv1.ConsumeResponse, error) {
	return wire.ConsumeResponse(&a.Result), nil
}
