package policy

import (
	"cmp"
	"errors"
	"io"
	"math"
	"regexp"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// An envoyproxy/ratelimit configuration is translated into several policies: a Domain policy with
// the rules, the policies that count their requests (see ratelimit_counters.go), and one policy for
// each unit in which a request can bring a limit that no rule counts. See docs/operators/envoy.md.

var (
	domainKey   = regexp.MustCompile(`(?:^|[\x{feff}\s{,])["']?(?:domain|descriptors)["']?\s*:`)
	otherFormat = regexp.MustCompile(`(?:^|[\x{feff}\s{,])["']?(?:policies|domains|limiters)["']?\s*:`)
)

// isRatelimit reports whether data looks like an envoyproxy/ratelimit configuration: it has a
// domain or descriptors key, and no top-level key of another format. The configuration may be indented, and
// may be JSON, which envoyproxy/ratelimit also reads with its YAML parser.
func isRatelimit(data []byte) bool {
	if len(data) > MaxFileSize || !domainKey.Match(data) {
		return false
	}
	if !otherFormat.Match(data) {
		return true
	}
	// The word may also be part of a comment, a value or metadata.
	var top struct{ Domain, Policies, Domains, Limiters yaml.Node }
	return yaml.Unmarshal(data, &top) == nil && !top.Domain.IsZero() &&
		top.Policies.IsZero() && top.Domains.IsZero() && top.Limiters.IsZero()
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
	domain string
	line   int
	rules  []Rule
	seen   map[string]bool // see Rule.check
	// limits holds the policy that each rule with a limit would have if no other rule shared it.
	limits []ruleLimit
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
	if budget < 0 {
		return f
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
		m.warnOfMetrics()
		quotaMode, metadata := m.boolean("quota_mode"), m.object("metadata")
		var limit Policy
		if y := m.fields["rate_limit"]; y != nil {
			limit = m.enter(y, m.at.to("rate_limit"), ratelimitLimit).readLimit(&r)
			r.QuotaMode, r.Metadata, r.Refunds = quotaMode, metadata, limit.Strategy != ""
		}
		if err := r.check(d.seen); err != nil {
			m.reject(m.line, m.at, "%v", err)
			continue
		}
		if !m.spend(len(r.Descriptor.String())) {
			return
		}
		if limit.Strategy != "" {
			d.limits = append(d.limits, ruleLimit{rule: len(d.rules), line: m.line, policy: limit})
		}
		// An entry that only leads to longer rules is implied by their descriptors.
		if children := m.fields["descriptors"]; m.fields["rate_limit"] != nil || r.Shared || children == nil || len(children.Content) == 0 {
			d.rules = append(d.rules, r)
		}
		d.readEntries(m, r.Descriptor)
	}
}

// warnOfMetrics warns of the keys of a descriptor entry that only affect the metrics of
// envoyproxy/ratelimit.
func (m yamlMap) warnOfMetrics() {
	for _, key := range []string{"detailed_metric", "value_to_metric"} {
		if m.boolean(key) {
			m.warnings.add(m.file, m.fields[key].Line, m.at.to(key),
				"has no effect here: metrics have no series for each value, and tkcoord top shows the busiest keys")
		}
	}
}

// readLimit reads a rate_limit map into r. It returns a policy without a name that enforces the
// limit, or the zero Policy if the limit needs no count.
func (m yamlMap) readLimit(r *Rule) Policy {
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
		return m.policy(n, times*period)
	}
	return Policy{}
}

// policy returns a policy that allows n requests per period, with the strategy that the rate_limit
// map names.
func (m yamlMap) policy(n uint32, period escrow.Millis) Policy {
	s := cmp.Or(Strategy(m.text("strategy")), FixedWindow)
	if s != GCRA && m.fields["burst"] != nil {
		m.rejectValue("burst", "only the strategy gcra has a burst")
	}
	p := Policy{
		Strategy: s,
		Rate:     strategy.Params{Name: s, Limit: float64(n), Period: float64(period)},
	}
	switch s {
	case FixedWindow:
		return NewFixedWindow("", n, period)
	case GCRA:
		p.Rate.Burst = float64(m.count("burst", n))
	case SlidingWindow:
		p.Rate.Buckets = defaultBuckets
	case SlidingWindowLog:
	default:
		m.rejectValue("strategy", "%v", suggestion{string(s), ratelimitStrategies})
		return p
	}
	if err := checkRate(p.Rate); err != nil {
		m.reject(m.line, m.at, "%v", err)
	}
	return p
}

// NewFixedWindow returns a fixedWindow policy that allows n requests per period.
func NewFixedWindow(name string, n uint32, period escrow.Millis) Policy {
	return Policy{
		Name:     name,
		Strategy: FixedWindow,
		Limit:    escrow.Credits(n),
		Cadence:  escrow.Cadence{Kind: escrow.Fixed, Period: period},
	}
}

// OverridePolicies returns the policies of a domain that count the requests which bring their own
// limit; see OverrideName.
func OverridePolicies(domain string) (policies []Policy) {
	for _, u := range Units {
		if u.Name != "week" { // a limit override cannot have the unit week
			policies = append(policies, NewFixedWindow(OverrideName(domain, u.Period), math.MaxUint32, u.Period))
		}
	}
	return policies
}

// finish returns all policies of the domain.
func (d *ratelimitDomain) finish(t *fileParser) []Policy {
	policies := d.generatePolicies(t)
	p := NewDomain(d.domain, d.rules)
	if err := checkRules(p.Rules); err != nil {
		t.reject(d.line, config.to("descriptors"), "%v", err)
	}
	policies = append(policies, OverridePolicies(d.domain)...)
	t.lines[p.Name] = d.line
	for _, derived := range policies {
		t.domainOf[derived.Name] = p.Name
		t.lines[derived.Name] = cmp.Or(t.lines[derived.Name], d.line)
	}
	return append(policies, p)
}
