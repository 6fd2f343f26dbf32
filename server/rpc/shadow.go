package rpc

import (
	"slices"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/policy"
	"github.com/tkcoord/tkcoord/internal/strategy"
	"github.com/tkcoord/tkcoord/internal/wire"
	"github.com/tkcoord/tkcoord/server/decide"
)

// allowInShadow is called when nobody could decide c. If c asks for a slot or a Fleet lease under a
// policy in shadow mode, which must not deny it, allowInShadow stores a response in c and returns
// true. Package decide does the same for charges.
func (d *dispatcher) allowInShadow(c *call) bool {
	e := d.catalog.find(c.policy())
	if e == nil || !e.Shadow || !e.Serves(c.needs) {
		return false
	}
	switch c.needs {
	case policy.Admit:
		undecided := decide.UndecidedInShadow(e.reportedLimit, strategy.ReasonUnavailable)
		c.res = &throttlekitv1.AdmitResponse{Decision: wire.DecisionToProto(&undecided)}
	case policy.FleetLease: // Fleet.Reserve raises the capacity.
		result, now := new(fsm.Result), d.node.ClusterTime()
		result.FleetGrant = &fsm.FleetGrant{Window: e.Cadence.At(now), Limit: e.Limit}
		c.res = wire.ReserveResponse(wire.Applied{Result: result, Now: now})
	default:
		return false
	}
	c.wait, c.index, c.clock = nil, 0, 0
	return true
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
