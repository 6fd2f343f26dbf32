package catalog

import (
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/internal/policyset"
	"github.com/tkcoord/tkcoord/policy"
)

// A domainUse says that the requests of an Envoy domain can count under a policy.
type domainUse struct {
	// domain is the name of the policy that holds the domain's rules.
	domain     string
	hasRefunds bool
}

// listDomainUses returns the uses of each policy, by its name.
func (p *Snapshot) listDomainUses() map[string][]domainUse {
	uses, refundsOverrides := make(map[string][]domainUse), make(map[string]bool)
	add := func(name string, use domainUse) {
		if !slices.Contains(uses[name], use) {
			uses[name] = append(uses[name], use)
		}
	}
	for _, e := range p.All {
		for i := range e.Rules {
			add(e.Rules[i].Policy, domainUse{e.Name, e.Rules[i].Refunds})
			refundsOverrides[e.Name] = refundsOverrides[e.Name] || e.Rules[i].Refunds
		}
	}
	// A descriptor with a limit of its own can count under a policy that no rule names. Its name begins with that of the domain.
	for _, e := range p.All {
		prefix, _, hasPrefix := strings.Cut(e.Name, "/")
		if domain := p.ByName[prefix+"/"]; hasPrefix && domain != nil && domain.Kind == policy.Domain {
			add(e.Name, domainUse{domain.Name, refundsOverrides[domain.Name]})
		}
	}
	return uses
}

// HasDomainFor reports whether one of the usable Envoy domains counts requests under the named policy. If needsRefunds is true, the
// domain must also refund them.
func (c *Catalog) HasDomainFor(name string, usable policyset.Set, needsRefunds bool) bool {
	return slices.ContainsFunc(c.current.Load().domainUses()[name], func(use domainUse) bool {
		return usable.Contains(use.domain) && (use.hasRefunds || !needsRefunds)
	})
}
