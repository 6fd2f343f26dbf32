package policy

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/escrow"
)

var ruleKeys = []string{
	"policy", "plan", "limit", "deny", "unlimited", "shadow", "shared", "prepaid", "postpaid", "reserveFor", "refunds", "quotaMode",
	"metadata", "name", "replaces",
}

// checkDomain returns an error if the name of a Domain is not one that DomainName returns, if it has anything
// but rules, or if its rules are invalid.
func (p *Policy) checkDomain() error {
	if want := DomainName(p.EnvoyDomain()); p.Name != want || !utf8.ValidString(p.EnvoyDomain()) {
		return fmt.Errorf("a domain is stored under its name in UTF-8 and a slash: %q", want)
	}
	if !p.Equal(NewDomain(p.EnvoyDomain(), p.Rules)) {
		return errors.New("a domain has nothing but rules")
	}
	return checkRules(p.Rules)
}

// NewDomain returns the policy that holds the rules of one of Envoy's rate limit domains.
func NewDomain(domain string, rules []Rule) Policy {
	return Policy{Name: DomainName(domain), Kind: Domain, Rules: rules}
}

// readDomain reads the rules of the named domain.
func (b section) readDomain(domain string) Policy {
	p := NewDomain(domain, nil)
	if !b.isMap("expected a map from descriptors to rules, such as {user: {policy: NAME}}") {
		return p
	}
	seen := map[string]bool{}
	for i := range b.node.fields {
		e := &b.node.fields[i]
		m := b.child(e)
		if !m.isMap("expected a map, such as {policy: NAME}") {
			continue
		}
		r := m.readRule(e.key)
		if err := r.check(seen); err != nil {
			m.reject(m.line, m.at, "%v", err)
			continue
		}
		p.Rules = append(p.Rules, r)
	}
	if err := p.Validate(); err != nil {
		b.reject(b.line, b.at, "%v", err)
	}
	return p
}

func (m section) readRule(descriptor string) Rule {
	r := Rule{
		Descriptor: ParseDescriptor(descriptor), Policy: m.text("policy"), Name: m.text("name"),
		Unlimited: m.boolean("unlimited"), Shadow: m.boolean("shadow"), Shared: m.boolean("shared"),
		Prepaid: m.boolean("prepaid"), Postpaid: m.boolean("postpaid"),
		Refunds: m.boolean("refunds"), Plan: m.text("plan"), QuotaMode: m.boolean("quotaMode"), Metadata: m.text("metadata"),
	}
	r.Limit, r.Deny = m.whole("limit", 1, int64(escrow.MaxCredits), 0), m.millis("deny", 1, escrow.MaxPeriod, 0)
	r.ReserveFor = m.millis("reserveFor", MinReserveFor, MaxReserveFor, 0)
	if names := m.text("replaces"); names != "" {
		for name := range strings.SplitSeq(names, ",") {
			r.Replaces = append(r.Replaces, unescape(strings.Trim(name, " ")))
		}
	}
	m.reportUnread("", ruleKeys)
	return r
}

// format returns the rule, without its descriptor, in the syntax of a policy file.
func (r *Rule) format() string {
	var all, replaces []string
	add := func(when bool, s string) {
		if when {
			all = append(all, s)
		}
	}
	for _, name := range r.Replaces {
		replaces = append(replaces, Escape(name, ", "))
	}
	add(r.Policy != "", "policy: "+strconv.Quote(r.Policy))
	add(r.Plan != "", "plan: "+strconv.Quote(r.Plan))
	add(r.Limit != 0, "limit: "+strconv.FormatInt(r.Limit, 10))
	add(r.Deny != 0, "deny: "+formatDuration(r.Deny))
	add(r.Unlimited, "unlimited: true")
	add(r.Shadow, "shadow: true")
	add(r.Shared, "shared: true")
	add(r.Prepaid, "prepaid: true")
	add(r.Postpaid, "postpaid: true")
	add(r.ReserveFor != 0, "reserveFor: "+formatDuration(r.ReserveFor))
	add(r.Refunds, "refunds: true")
	add(r.QuotaMode, "quotaMode: true")
	add(r.Metadata != "", "metadata: "+strconv.Quote(r.Metadata))
	add(r.Name != "", "name: "+strconv.Quote(r.Name))
	add(replaces != nil, "replaces: "+strconv.Quote(strings.Join(replaces, ",")))
	return "{" + strings.Join(all, ", ") + "}"
}
