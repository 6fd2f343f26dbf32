package policy

import (
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"math"
	"regexp"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/strategy"
	"go.yaml.in/yaml/v3"
)

// An envoyproxy/ratelimit configuration is translated into several policies: a Domain policy with
// the rules, one policy for each limit, and one policy for each unit in which a request can
// override its limit. See docs/envoy.md.

var (
	domainLine   = regexp.MustCompile(`(?m)^\x{feff}?["']?(?:domain|descriptors)["']?[ \t]*:`)
	limitersLine = regexp.MustCompile(`(?m)^[\x{feff} \t{]*["']?limiters["']?[ \t]*:`)
)

// isRatelimit reports whether data looks like an envoyproxy/ratelimit configuration: it has a
// top-level domain or descriptors key, and no limiters key.
func isRatelimit(data []byte) bool {
	return len(data) <= MaxFileSize && domainLine.Match(data) && !limitersLine.Match(data)
}

// These are the keys of an envoyproxy/ratelimit configuration. strategy, burst, prepaid and
// unit_multiplier are tkcoord's extensions.
var (
	ratelimitTop   = []string{"domain", "descriptors"}
	ratelimitEntry = []string{
		"key", "value", "rate_limit", "descriptors", "shadow_mode", "share_threshold", "detailed_metric", "value_to_metric",
		"quota_mode", "metadata",
	}
	ratelimitLimit = []string{
		"unit", "requests_per_unit", "unlimited", "name", "replaces", "unit_multiplier", "strategy", "burst", "prepaid",
	}
	ratelimitKeys = slices.Concat(ratelimitTop, ratelimitEntry, ratelimitLimit)

	ratelimitStrategies = []string{string(FixedWindow), string(GCRA), string(SlidingWindow), string(SlidingWindowLog)}
)

// maxDomainBytes bounds the name of a domain, so that the names of the policies derived from it fit
// in MaxNameLen.
const maxDomainBytes = 200

// A ratelimitDomain accumulates the rules and policies of one domain during parsing. Several YAML
// documents may contribute to it.
type ratelimitDomain struct {
	domain   string
	line     int
	rules    []Rule
	seen     map[string]bool // see Rule.check
	policies []Policy
}

// parseRatelimit parses an envoyproxy/ratelimit configuration.
func (t *fileParser) parseRatelimit(data []byte) (f File) {
	lines := lineReader{rest: data}
	dec, budget := yaml.NewDecoder(&lines), maxExpanded
	byName := map[string]*ratelimitDomain{}
	var domains []*ratelimitDomain
	for len(domains) <= MaxPolicies {
		var doc yaml.Node
		if err := dec.Decode(&doc); errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			t.reportYAMLError(data, lines.read, err)
			return f
		}
		if resolved(doc.Content[0]) == nil {
			continue
		}
		top := yamlMap{fileParser: t, budget: &budget}.enter(doc.Content[0], config, ratelimitTop)
		name := top.text("domain")
		if name == "" || len(DomainName(name)) > maxDomainBytes {
			top.rejectValue("domain", "must be a name of 1 to %d bytes", maxDomainBytes-1)
			name = ""
		}
		if byName[name] == nil {
			byName[name] = &ratelimitDomain{domain: name, line: top.line, seen: map[string]bool{}}
			domains = append(domains, byName[name])
		}
		byName[name].readEntries(top, nil)
	}
	for _, d := range domains {
		f.Policies = append(f.Policies, d.finish(t)...)
	}
	if len(f.Policies) > MaxPolicies {
		t.reject(0, nil, "got more than %d policies", MaxPolicies)
	}
	return f
}

// readEntries reads the descriptors list of parent, recursively. The descriptor of each rule is
// prefix, the descriptor of parent, followed by one entry of the list.
func (d *ratelimitDomain) readEntries(parent yamlMap, prefix Descriptor) {
	for _, m := range parent.list("descriptors", ratelimitEntry) {
		r := Rule{
			Descriptor: append(slices.Clip(prefix), Entry{m.text("key"), m.text("value")}),
			Shadow:     m.boolean("shadow_mode"), Shared: m.boolean("share_threshold"),
		}
		m.reportUnsupported()
		if y := m.fields["rate_limit"]; y != nil {
			d.readLimit(m.enter(y, m.at.to("rate_limit"), ratelimitLimit), &r)
		}
		if err := r.check(d.seen); err != nil {
			m.reject(m.line, m.at, "%v", err)
			continue
		}
		if !m.spend(len(r.Descriptor.String())) {
			return
		}
		d.rules = append(d.rules, r)
		d.readEntries(m, r.Descriptor)
	}
}

// reportUnsupported reports the keys of a descriptor entry that tkcoord does not support.
func (m yamlMap) reportUnsupported() {
	for _, key := range []string{"detailed_metric", "value_to_metric"} {
		if m.boolean(key) {
			m.warnings.add(m.file, m.fields[key].Line, m.at.to(key),
				"has no effect here: metrics have no series for each value, and tkcoord top shows the busiest keys")
		}
	}
	if m.boolean("quota_mode") {
		m.rejectValue("quota_mode", "tkcoord does not have this mode")
	}
	if m.fields["metadata"] != nil {
		m.rejectValue("metadata", "tkcoord sends no metadata")
	}
}

// readLimit reads a rate_limit map into r, and generates a policy for the limit if it needs one.
func (d *ratelimitDomain) readLimit(m yamlMap, r *Rule) {
	r.Name, r.Unlimited, r.Prepaid = m.text("name"), m.boolean("unlimited"), m.boolean("prepaid")
	for _, o := range m.list("replaces", []string{"name"}) {
		r.Replaces = append(r.Replaces, o.text("name"))
	}
	var period escrow.Millis
	var names []string
	unit := strings.ToLower(m.text("unit"))
	for _, u := range Units {
		names = append(names, u.Name)
		if u.Name == unit {
			period = u.Period
		}
	}
	n, times := m.count("requests_per_unit", 0), escrow.Millis(m.count("unit_multiplier", 1))
	switch {
	case r.Unlimited && period != 0:
		m.rejectValue("unit", "an unlimited rate_limit must not have a unit")
	case r.Unlimited:
	case period == 0:
		m.rejectValue("unit", "%v", suggestion{unit, names})
	case times < 1 || times > escrow.MaxPeriod/period:
		m.rejectValue("unit_multiplier", "must be from 1 to %d", escrow.MaxPeriod/period)
	case n == 0:
		r.Deny = times * period
	default:
		r.Policy = ruleName(DomainName(d.domain), r.Descriptor)
		d.policies = append(d.policies, m.policy(r.Policy, n, times*period))
		m.lines[r.Policy] = m.line
	}
}

// policy returns a policy that allows n requests per period, with the strategy that the rate_limit
// map names.
func (m yamlMap) policy(name string, n uint32, period escrow.Millis) Policy {
	s := cmp.Or(Strategy(m.text("strategy")), FixedWindow)
	if s != GCRA && m.fields["burst"] != nil {
		m.rejectValue("burst", "only the strategy gcra has a burst")
	}
	p := Policy{
		Name:     name,
		Strategy: s,
		MaxKeys:  DefaultMaxKeys,
		Rate:     strategy.Params{Name: s, Limit: float64(n), Period: float64(period)},
	}
	switch s {
	case FixedWindow:
		return fixedWindowPolicy(name, n, period)
	case GCRA:
		p.Rate.Burst = float64(m.count("burst", n))
	case SlidingWindow:
		p.Rate.Buckets = defaultBuckets
	case SlidingWindowLog:
	default:
		m.rejectValue("strategy", "%v", suggestion{string(s), ratelimitStrategies})
		return p
	}
	if err := p.Rate.Validate(); err != nil {
		m.reject(m.line, m.at, "%v", err)
	}
	return p
}

// fixedWindowPolicy returns a fixedWindow policy that allows n requests per period.
func fixedWindowPolicy(name string, n uint32, period escrow.Millis) Policy {
	return Policy{
		Name:     name,
		Strategy: FixedWindow,
		Limit:    escrow.Credits(n),
		Cadence:  escrow.Cadence{Kind: escrow.Fixed, Period: period},
		MaxKeys:  DefaultMaxKeys,
	}
}

// ruleName returns the name of the policy that is generated for the rule with descriptor d. domain
// is the name of the Domain policy, as DomainName returns it. A name that would be too long is
// truncated and ends with a hash.
func ruleName(domain string, d Descriptor) string {
	name := domain + d.String()
	if len(name) <= MaxNameLen {
		return name
	}
	sum := sha256.Sum256([]byte(name))
	return fmt.Sprintf("%s%%~%x", strings.ToValidUTF8(name[:MaxNameLen-34], ""), sum[:16])
}

// finish returns all policies of the domain.
func (d *ratelimitDomain) finish(t *fileParser) []Policy {
	p := Policy{Name: DomainName(d.domain), Kind: Domain, MaxKeys: DefaultMaxKeys, Rules: RulesOf(d.rules)}
	if err := p.Rules.check(); err != nil {
		t.reject(d.line, config.to("descriptors"), "%v", err)
	}
	for _, u := range Units {
		if u.Name != "week" { // a limit override cannot have the unit week
			d.policies = append(d.policies, fixedWindowPolicy(OverrideName(d.domain, u.Period), math.MaxUint32, u.Period))
		}
	}
	t.lines[p.Name] = d.line
	for _, derived := range d.policies {
		t.domainOf[derived.Name] = p.Name
		t.lines[derived.Name] = cmp.Or(t.lines[derived.Name], d.line)
	}
	return append(d.policies, p)
}
