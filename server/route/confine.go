package route

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/policyset"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
	"github.com/tkcoord/tkcoord/transport"
)

// Confine restricts a Release, a Heartbeat or a change to keys to the policies that caller may use. caller may be nil.
// These requests can affect policies that they do not name, so only the leader can check them, in confineSlots,
// confineCounts and prepareCancellation. A lenient node restricts nothing.
func (r *Router) Confine(c *Call, caller *incoming.Caller) {
	isRestricted := caller != nil && len(caller.Policies) > 0
	if !isRestricted || r.lenient {
		return
	}
	if c.Request.isConfinedByLeader() {
		c.policies = caller.ToProto().Policies
	}
}

// confineSlots removes from leaseIDs, in place, the slots that are held under policies to which c is not confined.
func (r *Router) confineSlots(c *Call, leaseIDs []string) ([]string, error) {
	if len(c.policies) == 0 {
		return leaseIDs, nil
	}
	if l, ok := r.node.Leader(); !ok || l.ID != r.node.ID() {
		return nil, transport.ErrNotLeader // A follower's replica may not have the slot yet.
	}
	allowed := access.Identity{Policies: c.policies}
	r.node.Replica().Query(func(m *fsm.Machine) {
		leaseIDs = slices.DeleteFunc(leaseIDs, func(id string) bool {
			name, isHeld := m.SlotPolicy(id)
			return isHeld && !allowed.MayUse(name)
		})
	})
	return leaseIDs, nil
}

// confineCounts returns an error, at the leader, if an adjustment would give units to a count that its caller may not change.
// Policies with the same counter share their counts, so the caller needs the permission of each of them. The state machine checks
// applicationRefunds.
func (r *Router) confineCounts(c *Call, adjustment *fsm.AdjustKey) error {
	name := adjustment.Policy
	var sharing []string
	r.node.Replica().Query(func(m *fsm.Machine) { sharing = m.PoliciesWithCountOf(name) })
	usable := policyset.Set(c.policies)
	for _, other := range sharing {
		subject := "policy: " + wire.Quote(name)
		if other != name {
			subject += " shares its count with " + wire.Quote(other) + ", which"
		}
		switch e := r.catalog.Lookup(other); {
		case e == nil: // The state machine reports the unknown policy.
		case c.KeyChange.envoyRefund != nil && r.catalog.HasDomainFor(other, usable, true):
		case !usable.Contains(other):
			return rpcerr.Forbidden(subject + " is not among the policies of the caller")
		case c.KeyChange.envoyRefund != nil && !e.ApplicationRefunds:
			return fmt.Errorf("%s has neither applicationRefunds nor an Envoy rule with refunds, so %w", subject, fsm.ErrRefundNotAllowed)
		}
	}
	return nil
}

// prepareCancellation checks, at the leader, that the caller of c may use the policies of all estimates of the reservation with the
// given ID, and adds those estimates to the audit note. A reservation never gains an estimate, so the check cannot become outdated.
func (r *Router) prepareCancellation(c *Call, id string) (err error) {
	var estimates []fsm.Estimate
	r.node.Replica().Query(func(m *fsm.Machine) { estimates, err = m.EstimatesOf(id) })
	if errors.Is(err, fsm.ErrForward) {
		return wire.WithMessage(fsm.ErrRegion, "the reservation belongs to another cluster, such as the root, so send this request there")
	}
	allowed, before := access.Identity{Policies: c.policies}, []string{"id=" + id}
	for _, x := range estimates {
		if !allowed.MayUse(x.Policy) {
			text := fmt.Sprintf("id: the reservation has an estimate under a policy that the caller may not use; it may use %v", c.policies)
			return rpcerr.Forbidden(text)
		}
		before = append(before, fmt.Sprintf("%s estimate=%d", KeyTarget(x.Policy, x.Key), x.Cost))
	}
	if c.KeyChange.Audit != nil && len(estimates) > 0 {
		c.KeyChange.Audit.On = wire.SanitizeNoteText(KeyTarget(estimates[0].Policy, estimates[0].Key))
		c.KeyChange.Audit.Before, c.KeyChange.Audit.After = wire.SanitizeNoteText(strings.Join(before, ", ")), "canceled"
	}
	return err
}
