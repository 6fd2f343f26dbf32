package policy

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/tkcoord/tkcoord/escrow"
)

var ruleKeys = []string{
	"policy", "plan", "limit", "deny", "unlimited", "shadow", "shared", "prepaid", "refunds", "quotaMode", "metadata", "name", "replaces",
}

// domainBlock describes policies that map Envoy's descriptors to rules.
var domainBlock = block{
	names: []string{"descriptors"},
	read: func(m section, p *Policy, name string) string {
		m.block(name).readDescriptors(p)
		return "a policy with descriptors"
	},
	write: func(w *writer, p *Policy) {
		w.block = "descriptors"
		if p.Rules == "" {
			w.word("", "", "") // a placeholder, so that the empty block is still written
		}
		for _, r := range p.Rules.All() {
			w.word(formatKey(r.Descriptor.String()), r.format(), "")
		}
	},
	checkStrategy: func(p *Policy) error {
		if p.Strategy != "" {
			return fmt.Errorf("a domain has no strategy, this one has %.40q", string(p.Strategy))
		}
		return nil
	},
	checkUnset: func(p *Policy) error {
		if p.Rules != "" {
			return fmt.Errorf("a %v policy has no descriptors", p.Kind)
		}
		return nil
	},
	checkFields: (*Policy).checkDomain,
}

// checkDomain returns an error if the name of a Domain policy is not one that DomainName returns,
// or if its rules are invalid.
func (p *Policy) checkDomain() error {
	if want := DomainName(p.EnvoyDomain()); p.Name != want {
		return fmt.Errorf("a policy with descriptors has the name of its domain and a slash: %q", want)
	}
	return p.Rules.check()
}

// readDescriptors reads a descriptors block into p.
func (b section) readDescriptors(p *Policy) {
	p.Kind = Domain
	if !b.isMap("expected an object: a map from descriptors to rules") {
		return
	}
	var all []Rule
	seen := map[string]bool{}
	for i := range b.node.fields {
		e := &b.node.fields[i]
		m := newSection(b.fileParser, &e.node, b.at.to(e.key), e.line)
		if !m.isMap("expected an object, such as {policy: NAME}") {
			continue
		}
		r := m.readRule(e.key)
		if err := r.check(seen); err != nil {
			m.reject(m.line, m.at, "%v", err)
			continue
		}
		all = append(all, r)
	}
	p.Rules = RulesOf(all)
	if err := p.checkDomain(); err != nil {
		b.reject(b.line, b.at, "%v", err)
	}
}

func (m section) readRule(descriptor string) Rule {
	r := Rule{
		Descriptor: ParseDescriptor(descriptor), Policy: m.text("policy"), Name: m.text("name"),
		Unlimited: m.boolean("unlimited"), Shadow: m.boolean("shadow"), Shared: m.boolean("shared"), Prepaid: m.boolean("prepaid"),
		Refunds: m.boolean("refunds"), Plan: m.text("plan"), QuotaMode: m.boolean("quotaMode"), Metadata: m.text("metadata"),
	}
	if e := m.find("limit"); e != nil {
		if n, err := strconv.ParseInt(e.node.value, 10, 64); err == nil && n > 0 {
			r.Limit = n
		} else {
			m.reject(e.node.line, m.at.to("limit"), "got %v: must be a whole number from 1 to %d", &e.node, escrow.MaxCredits)
		}
	}
	if e := m.find("deny"); e != nil {
		m.checkUnit(e)
		decimal, unit, _ := splitDuration(e.node.value)
		if ms, ok := exactMillis(decimal, unit); ok {
			r.Deny = ms
		} else {
			m.reject(e.node.line, m.at.to("deny"), "got %v: must be the period that is reported to clients, from 1ms to %s",
				&e.node, formatDuration(escrow.MaxPeriod))
		}
	}
	if names := m.text("replaces"); names != "" {
		for name := range strings.SplitSeq(names, ",") {
			r.Replaces = append(r.Replaces, unescape(strings.Trim(name, " ")))
		}
	}
	m.reportUnread("", ruleKeys)
	return r
}

// text returns the string value of key, or "" if the key is absent.
func (m section) text(key string) string {
	e := m.find(key)
	if e == nil {
		return ""
	}
	if e.node.kind != text {
		m.reject(e.node.line, m.at.to(key), "got %v: must be a string", &e.node)
	}
	return e.node.value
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
	add(r.Refunds, "refunds: true")
	add(r.QuotaMode, "quotaMode: true")
	add(r.Metadata != "", "metadata: "+strconv.Quote(r.Metadata))
	add(r.Name != "", "name: "+strconv.Quote(r.Name))
	add(replaces != nil, "replaces: "+strconv.Quote(strings.Join(replaces, ",")))
	return "{" + strings.Join(all, ", ") + "}"
}
