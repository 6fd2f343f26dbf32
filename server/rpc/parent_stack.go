package rpc

import (
	"context"
	"fmt"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/api/wire"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// A mixed stack has policies of a region and of the root, so no single log can decide it. The region's
// log first tests the region's own parts, and denies the stack if one of them denies. Then the root's
// parts are charged, and then the region's own. If a concurrent request uses up one of the latter in
// between, the stack is denied although the root's parts stay charged. No limit is exceeded.

// isMixedStack reports whether c is a mixed stack that must charge all of its parts, or a mixed Reserve.
func (d *dispatcher) isMixedStack(c *call) bool {
	req, ok := c.req.(*throttlekitv1.CheckRequest)
	if c.number != reserveOperation && (!ok || len(req.Also) == 0 || req.AnyOf) {
		return false
	}
	inherited, own := d.policiesByOwner(c)
	return inherited != "" && own != ""
}

// chargeMixedStack charges a mixed stack whose own parts have passed their test, and stores the response
// in c.
func (d *dispatcher) chargeMixedStack(ctx context.Context, c *call) error {
	if req, ok := c.req.(*tkcoordv1.ReserveRequest); ok {
		return d.reserveMixed(ctx, c, req)
	}
	req := c.req.(*throttlekitv1.CheckRequest)
	cmd, err := c.stackCommand()
	if err != nil {
		return err
	}
	parts := d.catalog.resolveCurrentParts(cmd)
	if parts == nil {
		return fmt.Errorf("also: a policy does not exist or serves no checks: %w", fsm.ErrUnknownPolicy)
	}
	decisions := make([]strategy.Decision, len(parts))
	for i, p := range parts { // These stand for the parts that are never asked.
		limit := int64(p.Policy.Limit)
		decisions[i] = strategy.Decision{Allowed: true, Unenforced: p.Policy.Shadow, Limit: limit, Remaining: limit}
	}
	for _, inherited := range []bool{true, false} {
		var side []policy.Part
		var places []int
		for i, p := range parts {
			if e := d.catalog.find(p.Policy.Name); (e != nil && e.inherited) == inherited {
				side, places = append(side, p), append(places, i)
			}
		}
		v, err := d.chargeSide(ctx, c, side, fmt.Sprint("inherited=", inherited))
		if err != nil {
			return err
		}
		for n, i := range places {
			decisions[i] = v.Parts[n]
		}
		if !v.Parts[v.Binding].Allowed {
			break
		}
	}
	c.res, err = wire.CheckResponse(req, &fsm.Result{Decisions: decisions})
	return err
}

// chargeSide charges some parts of the stack c, such as its inherited ones. If c can be repeated, they get an
// idempotency key that a repetition derives again. name tells this set of parts from the other sets of c.
func (d *dispatcher) chargeSide(ctx context.Context, c *call, parts []policy.Part, name string) (strategy.StackDecision, error) {
	if len(parts) == 0 {
		return strategy.StackDecision{}, fmt.Errorf("also: a policy has just changed its owner: %w", fsm.ErrUnknownPolicy)
	}
	side := &call{
		operation: c.operation, number: c.number, req: wire.CheckRequest(parts), maxPark: c.maxPark, scope: c.scope, owner: c.owner,
		requestedLimits: wire.RequestedLimits(parts),
	}
	if p := &parts[0]; len(parts) == 1 && p.Policy.Kind == policy.Meter {
		// A check of a token budget alone is refused, and a debit has the same effect.
		side.operation, side.number = operations[debitOperation], debitOperation
		side.req = &throttlekitv1.DebitRequest{Policy: p.Policy.Name, Key: p.Key, Tokens: p.Cost, Plan: p.Requested.Plan}
	}
	if h := c.batch; h != nil {
		side.idempotencyKey = fmt.Sprintf("%x/%d/%x/%d/%s", h.SequenceId, h.Number, h.Nonce, c.position, name)
	} else if c.idempotencyKey != "" {
		side.idempotencyKey = c.idempotencyKey + "\x00" + name
	}
	if err := d.dispatchInRegion(ctx, side); err != nil {
		return strategy.StackDecision{}, err
	}
	c.wait = side.wait
	if res, ok := side.res.(*throttlekitv1.DebitResponse); ok {
		return onePart(wire.DecisionFromProto(res.Decision)), nil
	}
	res, err := stackResponse(side)
	if err != nil {
		return strategy.StackDecision{}, err
	}
	return wire.StackDecisionFromProto(res), nil
}
