package rpc

import (
	"fmt"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/policy"
	"github.com/tkcoord/tkcoord/internal/policyset"
	"github.com/tkcoord/tkcoord/internal/wire"
)

// confineCounts returns an error, at the leader, if cmd would give units to a count that its caller may not change. Policies with the
// same counter share their counts, so the caller needs the permission of each of them. The state machine checks applicationRefunds.
func (d *dispatcher) confineCounts(c *call, cmd fsm.Command) error {
	adjustment, isAdjustment := cmd.(*fsm.AdjustKey)
	if !isAdjustment {
		return nil
	}
	name := adjustment.Policy
	var sharing []string
	d.node.Replica().Query(func(m *fsm.Machine) { sharing = m.PoliciesWithCountOf(name) })
	usable := policyset.Set(c.policies)
	for _, other := range sharing {
		subject := "policy: " + quoted(name)
		if other != name {
			subject += " shares its count with " + quoted(other) + ", which"
		}
		switch e := d.catalog.find(other); {
		case e == nil: // The state machine reports the unknown policy.
		case c.envoyRefund != nil && d.catalog.hasDomainFor(other, usable, true):
		case !usable.Contains(other):
			return wire.Error(codes.PermissionDenied, subject+" is not among the policies of the caller", reason.Forbidden, nil)
		case c.envoyRefund != nil && !e.ApplicationRefunds:
			return fmt.Errorf("%s has no Envoy rule with refunds: %w", subject, fsm.ErrRefundNotAllowed)
		}
	}
	return nil
}

// A domainUse says that the requests of an Envoy domain can count under a policy.
type domainUse struct {
	// domain is the name of the policy that holds the domain's rules.
	domain     string
	hasRefunds bool
}

// listDomainUses returns the uses of each policy, by its name.
func (p *catalogSnapshot) listDomainUses() map[string][]domainUse {
	uses, refundsOverrides := make(map[string][]domainUse), make(map[string]bool)
	add := func(name string, use domainUse) {
		if !slices.Contains(uses[name], use) {
			uses[name] = append(uses[name], use)
		}
	}
	for _, e := range p.all {
		for i := range e.Rules {
			add(e.Rules[i].Policy, domainUse{e.Name, e.Rules[i].Refunds})
			refundsOverrides[e.Name] = refundsOverrides[e.Name] || e.Rules[i].Refunds
		}
	}
	// A descriptor with a limit of its own can count under a policy that no rule names. Its name begins with that of the domain.
	for _, e := range p.all {
		prefix, _, hasPrefix := strings.Cut(e.Name, "/")
		if domain := p.byName[prefix+"/"]; hasPrefix && domain != nil && domain.Kind == policy.Domain {
			add(e.Name, domainUse{domain.Name, refundsOverrides[domain.Name]})
		}
	}
	return uses
}

// hasDomainFor reports whether one of the usable Envoy domains counts requests under the named policy. If needsRefunds is true, the
// domain must also refund them.
func (c *catalog) hasDomainFor(name string, usable policyset.Set, needsRefunds bool) bool {
	return slices.ContainsFunc(c.current.Load().domainUses()[name], func(use domainUse) bool {
		return usable.Contains(use.domain) && (use.hasRefunds || !needsRefunds)
	})
}
