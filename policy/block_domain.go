package policy

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/tkcoord/tkcoord/escrow"
)

var ruleKeys = []string{"policy", "deny", "unlimited", "shadow", "shared", "prepaid", "name", "replaces"}

var domainBlock = block{
	names: []string{"descriptors"},
	read: func(m section, p *Policy, name string) string {
		m.block(name).descriptors(p)
		return "a policy with descriptors"
	},
	write: func(w *writer, p *Policy) {
		w.block = "descriptors"
		if p.Rules == "" {
			w.word("", "", "") // so that the block is written
		}
		for _, r := range p.Rules.All() {
			w.word(formatKey(r.Descriptor.String()), r.format(), "")
		}
	},
	strategy: func(p *Policy) error {
		if p.Strategy != "" {
			return fmt.Errorf("a domain has no strategy, this one has %.40q", string(p.Strategy))
		}
		return nil
	},
	stray: func(p *Policy) error {
		if p.Rules != "" {
			return fmt.Errorf("a %v policy has no descriptors", p.Kind)
		}
		return nil
	},
	wrong: (*Policy).checkDomain,
}

func (p *Policy) checkDomain() error {
	if want := DomainName(unescape(strings.TrimSuffix(p.Name, "/"))); p.Name != want {
		return fmt.Errorf("a policy with descriptors has the name of its domain and a slash: %q", want)
	}
	return p.Rules.check()
}

// descriptors reads the block of that name.
func (b section) descriptors(p *Policy) {
	p.Kind = Domain
	if !b.isMap("expected an object: a map from descriptors to rules") {
		return
	}
	var all []Rule
	seen := map[string]bool{}
	for i := range b.node.fields {
		e := &b.node.fields[i]
		m := newSection(b.tree, &e.node, b.at.to(e.key), e.line)
		if !m.isMap("expected an object, such as {policy: NAME}") {
			continue
		}
		r := m.rule(e.key)
		if err := r.check(seen); err != nil {
			m.refuse(m.line, m.at, "%v", err)
			continue
		}
		all = append(all, r)
	}
	p.Rules = RulesOf(all)
	if err := p.checkDomain(); err != nil {
		b.refuse(b.line, b.at, "%v", err)
	}
}

func (m section) rule(descriptor string) Rule {
	r := Rule{
		Descriptor: ParseDescriptor(descriptor), Policy: m.text("policy"), Name: m.text("name"),
		Unlimited: m.boolean("unlimited"), Shadow: m.boolean("shadow"), Shared: m.boolean("shared"), Prepaid: m.boolean("prepaid"),
	}
	if e := m.find("deny"); e != nil {
		decimal, unit, _ := parts(e.node.value)
		if ms, ok := wholeOf(decimal, unit); ok {
			r.Deny = ms
		} else {
			m.refuse(e.node.line, m.at.to("deny"), "got %v: must be the period that clients are told, from 1ms to %s", &e.node, formatSpan(escrow.MaxPeriod))
		}
	}
	if names := m.text("replaces"); names != "" {
		for name := range strings.SplitSeq(names, ",") {
			r.Replaces = append(r.Replaces, unescape(strings.Trim(name, " ")))
		}
	}
	m.rest("", ruleKeys)
	return r
}

// text returns a string, "" if the key is absent.
func (m section) text(key string) string {
	e := m.find(key)
	if e == nil {
		return ""
	}
	if e.node.kind != text {
		m.refuse(e.node.line, m.at.to(key), "got %v: must be a string", &e.node)
	}
	return e.node.value
}

// format writes a rule without its descriptor, as a file has it.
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
	add(r.Deny != 0, "deny: "+formatSpan(r.Deny))
	add(r.Unlimited, "unlimited: true")
	add(r.Shadow, "shadow: true")
	add(r.Shared, "shared: true")
	add(r.Prepaid, "prepaid: true")
	add(r.Name != "", "name: "+strconv.Quote(r.Name))
	add(replaces != nil, "replaces: "+strconv.Quote(strings.Join(replaces, ",")))
	return "{" + strings.Join(all, ", ") + "}"
}
