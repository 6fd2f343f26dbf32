package rpc

import (
	"fmt"
	"slices"

	"google.golang.org/grpc/codes"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/access"
	"github.com/tkcoord/tkcoord/internal/wire"
)

// A region authenticates its own callers, but its parent believes nothing that the region says about them. A forwarded call gets the
// permissions of the role edge under the policies of the region's fsm.RegionAccess, and those of the role support if that access
// allows changes to keys. The claims in a call can only reduce these permissions. Each cluster on the way to the root applies this rule.

// accessOf returns what the named region may do. A name that is not that of a region may use no policy.
func (d *dispatcher) accessOf(region string) (granted fsm.RegionAccess) {
	isKnown := false
	d.node.Replica().Query(func(m *fsm.Machine) { granted, isKnown = m.AccessOf(region) })
	if !isKnown {
		granted.Policies = []string{""}
	}
	return granted
}

// authorizeForwarded returns an error unless the region may make the call c. Otherwise it replaces those fields of c that say what
// the caller may do, and how the call is audited.
func (r *Region) authorizeForwarded(region *Caller, c *call) error {
	d := r.edges.dispatcher
	granted := d.accessOf(region.Name)
	if err := c.checkForwardable(granted.MayChangeKeys); err != nil {
		return err
	}
	if denial := d.regionDenialReason(region.Name, &granted, c); denial != "" {
		r.edges.server.refusals.record(region, c.fullMethod, denial, true)
		return wire.Error(codes.PermissionDenied, denial, reason.Forbidden, nil)
	}
	c.policies = granted.Policies.Intersect(c.policies)
	if _, isRefund := c.req.(*tkcoordv1.RefundKeyRequest); !isRefund {
		c.envoyRefund = nil
	}
	claimed := c.audit
	c.audit = nil
	if !c.isKeyCall() || c.isRead() {
		return nil
	}
	// The refund of an Envoy needs a rule instead of applicationRefunds; see dispatcher.confineCounts.
	needsApplicationRefunds := !granted.MayChangeKeys && c.envoyRefund == nil
	c.byApplication = c.byApplication || needsApplicationRefunds
	c.noWait = false
	change, err := describeKeyCall(c.req)
	if err != nil {
		return err
	}
	c.audit = new(r.edges.server.audit.noteOf(*region, change))
	if claimed != nil && claimed.Who != "" {
		c.audit.Who = wire.SanitizeNoteText(region.Name + "/" + claimed.Who)
	}
	return nil
}

// checkForwardable returns an error that wraps fsm.ErrRegion if c is not a call that a region forwards for its clients.
func (c *call) checkForwardable(mayChangeKeys bool) error {
	switch c.req.(type) {
	case *tkcoordv1.ExchangeRequest, *tkcoordv1.RegionExchangeRequest:
		// NB: A forwarded exchange could impersonate any holder.
		return fmt.Errorf("%w: an exchange cannot be forwarded", fsm.ErrRegion)
	case *tkcoordv1.ResolveReservationRequest, *tkcoordv1.CancelReservationRequest:
		return fmt.Errorf("%w: a region may not forward %s", fsm.ErrRegion, typeName(c.req).Name())
	}
	switch {
	case c.charge != nil && c.charge.Reservation != nil && c.charge.Reservation.Tentative:
		return fmt.Errorf("%w: only a region's own side of a reservation is tentative", fsm.ErrRegion)
	case slices.Contains(permissions[c.fullMethod], access.Edge), mayChangeKeys && c.isKeyCall():
		return nil
	}
	return fmt.Errorf("%w: this region may not forward %s", fsm.ErrRegion, c.fullMethod)
}

// regionDenialReason explains why the named region may not use the policies or the limits that c names, or returns "".
func (d *dispatcher) regionDenialReason(region string, granted *fsm.RegionAccess, c *call) string {
	for name := range c.policyNames {
		// A call without a policy names slots, a ticket, a reservation or a sequence.
		if name != "" && !granted.Policies.Contains(name) {
			return fmt.Sprintf("region %s may not use the policy %s: an operator of its parent can allow that with tkcoord region add",
				region, quoted(name))
		}
	}
	if c.charge == nil || granted.MayChangeKeys {
		return ""
	}
	for i := range c.charge.Parts {
		// A requested limit replaces the policy's, and an application can send one only in a descriptor of an Envoy domain.
		p := &c.charge.Parts[i]
		if p.Requested.Limit != 0 && !d.catalog.hasDomainFor(p.Policy, granted.Policies, false) {
			return fmt.Sprintf("region %s may not choose the limit under the policy %s, which no Envoy domain of the root uses",
				region, quoted(p.Policy))
		}
	}
	return ""
}
