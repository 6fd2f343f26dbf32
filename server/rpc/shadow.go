package rpc

import (
	"context"
	"errors"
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

// The state machine admits what a policy in shadow mode would deny; see fsm/decide_shadow.go. This file
// covers the requests that no state machine decides: such a policy must not deny them either.

// policiesOf returns the catalog entry of each part of c. It returns nil if a policy is unknown or does not
// serve c, which is an error even in shadow mode.
func (d *dispatcher) policiesOf(c *call) []*catalogEntry {
	all := []*catalogEntry{d.catalog.find(c.policy())}
	for _, p := range extraParts(c.req) {
		all = append(all, d.catalog.find(p.GetPolicy()))
	}
	if slices.ContainsFunc(all, func(e *catalogEntry) bool { return e == nil || !e.Serves(c.neededOperation()) }) {
		return nil
	}
	return all
}

// isInShadow reports whether shadow mode allows c, whatever its policies would decide.
func (d *dispatcher) isInShadow(c *call) bool {
	all := d.policiesOf(c)
	if req, ok := c.req.(*throttlekitv1.CheckRequest); ok && req.AnyOf {
		return slices.ContainsFunc(all, func(e *catalogEntry) bool { return e.Shadow })
	}
	return all != nil && !slices.ContainsFunc(all, func(e *catalogEntry) bool { return !e.Shadow })
}

// isCutOffFromShadow reports whether c has failed with err in a region that cannot reach its parent, and may
// need the parent only for policies in shadow mode.
func (d *dispatcher) isCutOffFromShadow(c *call, err error) bool {
	return errors.Is(err, region.ErrParentUnreachable) && slices.ContainsFunc(d.policiesOf(c), (*catalogEntry).isInheritedShadow)
}

func (e *catalogEntry) isInheritedShadow() bool { return e.inherited && e.Shadow }

// undecidedInShadow returns the decision of the policy, in shadow mode, on a request that nobody has decided.
func (e *catalogEntry) undecidedInShadow(why strategy.Reason) strategy.Decision {
	d := strategy.Decision{Reason: why, Limit: e.reportedLimit, Remaining: e.reportedLimit}
	d.AdmitInShadow()
	return d
}

// decideWithoutShadow is called when c has failed with err. If the cluster could not decide c, and c can do
// without its policies in shadow mode, decideWithoutShadow stores a response in c. Otherwise it returns an error.
func (d *dispatcher) decideWithoutShadow(ctx context.Context, c *call, err error) error {
	isErr := func(target error) bool { return errors.Is(err, target) }
	undecided := []error{
		transport.ErrOutcomeUnknown, transport.ErrNotLeader, transport.ErrNotProposed, transport.ErrNoSpace, region.ErrParentUnreachable,
	}
	switch {
	case !slices.ContainsFunc(undecided, isErr):
		return err
	case d.isInShadow(c):
		return d.allowUndecided(c, err)
	case c.number == checkOperation && d.isCutOffFromShadow(c, err) && !c.req.(*throttlekitv1.CheckRequest).AnyOf:
		return d.chargeWithoutInheritedShadow(ctx, c, err)
	}
	return err
}

// allowUndecided stores the response in c that allows it without a charge. It returns failure, the error of c,
// if c does not ask for a decision.
func (d *dispatcher) allowUndecided(c *call, failure error) (err error) {
	policies, result := d.policiesOf(c), new(fsm.Result)
	if policies == nil {
		return failure
	}
	for _, e := range policies {
		result.Decisions = append(result.Decisions, e.undecidedInShadow(strategy.ReasonUnavailable))
	}
	first := wire.DecisionToProto(&result.Decisions[0])
	c.wait, c.index, c.clock = nil, 0, 0
	switch req := c.req.(type) {
	case *throttlekitv1.CheckRequest:
		c.res, err = wire.CheckResponse(req, result)
	case *throttlekitv1.CheckManyRequest:
		c.res = &throttlekitv1.CheckManyResponse{Decisions: repeatDecision(len(req.Keys), first)}
	case *throttlekitv1.DebitRequest:
		c.res = &throttlekitv1.DebitResponse{Decision: first}
	case *throttlekitv1.AdmitRequest:
		c.res = &throttlekitv1.AdmitResponse{Decision: first}
	case *tkcoordv1.ReserveRequest:
		c.res, err = wire.ReservationResponse(req, result)
	case *throttlekitv1.ReserveRequest: // Fleet.Reserve raises the capacity.
		p, now := policies[0], d.node.ClusterTime()
		result.FleetGrant = &fsm.FleetGrant{Window: p.Cadence.At(now), Limit: p.Limit}
		c.res = wire.ReserveResponse(wire.Applied{Result: result, Now: now})
	default:
		return failure
	}
	return err
}

// chargeWithoutInheritedShadow decides the stack c in a region that is cut off, without the parts under the
// root's policies in shadow mode. failure is the error of c with those parts.
func (d *dispatcher) chargeWithoutInheritedShadow(ctx context.Context, c *call, failure error) error {
	cmd, err := c.stackCommand()
	if err != nil {
		return err
	}
	policies, parts := d.policiesOf(c), d.catalog.resolveParts(cmd)
	if policies == nil || parts == nil {
		return failure
	}
	var rest []policy.Part
	for i, e := range policies {
		if !e.isInheritedShadow() {
			rest = append(rest, parts[i])
		}
	}
	v, err := d.chargeSide(ctx, c, rest, "enforced")
	if err != nil {
		return err
	}
	decisions := make([]strategy.Decision, len(parts))
	for i, e := range policies {
		if e.isInheritedShadow() {
			decisions[i] = e.undecidedInShadow(strategy.ReasonUnavailable)
		} else {
			decisions[i], v.Parts = v.Parts[0], v.Parts[1:]
		}
	}
	c.res, err = wire.CheckResponse(c.req.(*throttlekitv1.CheckRequest), &fsm.Result{Decisions: decisions})
	return err
}

// shadowPolicies returns the list of policies in shadow mode for an edge. mayUse reports whether the edge may
// use a policy. version is a policy version of this node's replica, which the list must cover.
func (c *catalog) shadowPolicies(version uint64, mayUse func(policy string) bool) *tkcoordv1.ShadowPolicies {
	if c.current.Load().version < version {
		c.refresh()
	}
	current := c.current.Load()
	names := slices.DeleteFunc(slices.Clone(current.inShadow), func(name string) bool { return !mayUse(name) })
	return &tkcoordv1.ShadowPolicies{PolicyVersion: current.version, Names: names}
}

// addShadowPolicies sets res.ShadowPolicies if the list that the sender of req has may be out of date.
func (c *catalog) addShadowPolicies(req *tkcoordv1.ExchangeRequest, res *tkcoordv1.ExchangeResponse, mayUse func(policy string) bool) {
	version := c.replica.Notice().PolicyVersion
	if version <= req.ShadowVersion {
		return
	}
	if list := c.shadowPolicies(version, mayUse); req.ShadowVersion != 0 || len(list.Names) > 0 {
		res.ShadowPolicies = list
	}
}
