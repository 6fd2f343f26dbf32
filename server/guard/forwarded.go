package guard

import (
	"context"
	"fmt"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/methods"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
)

// A Forwarded describes a call that another node has forwarded.
type Forwarded struct {
	// Method is the method for which the call is authorized.
	Method string
	// Request is a *fsm.Charge or a protobuf message.
	Request any
	// FleetDigest is the incoming.Call.FleetDigest at the node that has received the call.
	FleetDigest []byte
}

func (f *Forwarded) isFleetLease() bool {
	return f.Method == throttlekitv1.Fleet_Reserve_FullMethodName
}

// AuthorizeRelayed returns nil if this node may execute a call that another node of its cluster has relayed on the stream of ctx.
// who is nil for that node's own calls. The call is authorized as if it had arrived here directly, because otherwise a single
// lenient node would bypass the checks of all other nodes. The error is a status error.
func (g *Guard) AuthorizeRelayed(ctx context.Context, who *incoming.Caller, f Forwarded) error {
	if g.IsAuthDisabled() {
		return g.checkRelayedSecret(ctx, &f)
	}
	if who == nil || g.cfg.Lenient {
		return nil
	}
	if err := g.checkRole(who, nil, f.Method); err != nil {
		return err
	}
	if charge, ok := f.Request.(*fsm.Charge); ok {
		return g.CheckCharge(who, f.Method, charge)
	}
	return g.checkPolicies(who, f.Method, methods.PoliciesOf(f.Request)...)
}

// checkRelayedSecret is AuthorizeRelayed without authentication, when anyone can claim to be a node. A call of Fleet must
// then carry this node's secret or, if no secret is set, its stream must come from this machine.
func (g *Guard) checkRelayedSecret(ctx context.Context, f *Forwarded) error {
	switch {
	case !f.isFleetLease():
		return nil
	case len(g.fleetGate.secrets()) > 0:
		return g.fleetGate.checkDigest(f.FleetDigest)
	}
	return g.fleetGate.authorize(grpcArrival(ctx))
}

// A region authenticates its own callers, but its parent believes nothing that the region says about them. A forwarded call gets the
// permissions of the role edge under the policies of the region's fsm.RegionAccess, and those of the role support if that access
// allows changes to keys. The claims in a call can only reduce these permissions. Each cluster on the way to the root applies this rule.

// AccessOf returns what the named region may do. A name that is not that of a region may use no policy.
func (g *Guard) AccessOf(region string) (granted fsm.RegionAccess) {
	isKnown := false
	g.node.Replica().Query(func(m *fsm.Machine) { granted, isKnown = m.AccessOf(region) })
	if !isKnown {
		granted.Policies = []string{""}
	}
	return granted
}

// AuthorizeFromRegion returns an error unless the region may forward the call f. Otherwise it returns what the region
// may do, to which the call must be confined.
func (g *Guard) AuthorizeFromRegion(region *incoming.Caller, f Forwarded) (fsm.RegionAccess, error) {
	granted := g.AccessOf(region.Name)
	if f.isFleetLease() && len(g.fleetGate.secrets()) > 0 { // The region may have no secret configured.
		if err := g.fleetGate.checkDigest(f.FleetDigest); err != nil {
			return granted, err
		}
	}
	if err := checkForwardable(&f, granted.MayChangeKeys); err != nil {
		return granted, err
	}
	if denial := g.explainRegionDenial(region.Name, &granted, f.Request); denial != "" {
		g.refusals.recordForbidden(region, f.Method, denial, true)
		return granted, rpcerr.Forbidden(denial)
	}
	return granted, nil
}

// checkForwardable returns an error that wraps fsm.ErrRegion if f is not a call that a region forwards for its clients.
func checkForwardable(f *Forwarded, mayChangeKeys bool) error {
	switch f.Request.(type) {
	case *tkcoordv1.ExchangeRequest, *tkcoordv1.RegionExchangeRequest:
		// NB: A forwarded exchange could impersonate any holder.
		return fmt.Errorf("%w: an exchange cannot be forwarded", fsm.ErrRegion)
	case *tkcoordv1.CancelReservationRequest:
		return fmt.Errorf("%w: the cancellation of a reservation cannot be forwarded", fsm.ErrRegion)
	}
	isGrantedKeyCall := mayChangeKeys && methods.IsKeys(f.Method)
	if methods.Allows(f.Method, access.Edge) || isGrantedKeyCall {
		return nil
	}
	return fmt.Errorf("%w: this region may not forward %s", fsm.ErrRegion, f.Method)
}

// explainRegionDenial explains why the named region may not use the policies or the limits that a request names, or returns "".
func (g *Guard) explainRegionDenial(region string, granted *fsm.RegionAccess, request any) string {
	for _, name := range methods.PoliciesOf(request) {
		if name != "" && !granted.Policies.Contains(name) { // The leader reports an empty name as unknown.
			return fmt.Sprintf("region %s may not use the policy %s: an operator of its parent can allow that with tkcoord region add",
				region, wire.Quote(name))
		}
	}
	charge, isCharge := request.(*fsm.Charge)
	if !isCharge || granted.MayChangeKeys {
		return ""
	}
	for i := range charge.Parts {
		// A requested limit replaces the policy's, and an application can send one only in a descriptor of an Envoy domain.
		p := &charge.Parts[i]
		if p.Requested.Limit != 0 && !g.catalog.HasDomainFor(p.Policy, granted.Policies, false) {
			return fmt.Sprintf("region %s may not choose the limit under the policy %s, which no Envoy domain of the root uses",
				region, wire.Quote(p.Policy))
		}
	}
	return ""
}
