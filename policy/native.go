package policy

import (
	"slices"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// This file reads tkcoord's own file format, which docs/reference/policies.md describes. settings.go writes it.

// strategies lists the values of the key strategy.
var strategies = []string{
	string(FixedWindow), string(SlidingWindow), string(SlidingWindowLog), string(GCRA), string(TokenBucket), string(LeakyBucket),
}

var (
	fileKeys = []string{"version", "policies", "domains"}
	// limitKeys lists the keys that describe the limit of a policy or a window.
	limitKeys = []string{
		"strategy", "limit", "period", "burst", "maxDelay", "buckets", "anchor", "timezone", "weekStartsOn", "billingPeriods",
	}
	policyKeys = slices.Concat(limitKeys, []string{
		"description", "overdraft", "fairShare", "concurrency", "counter", "then", "journal", "plansFrom", "plans", "patterns", "windows",
		"blockFor", "shadow", "maxKeys", "onMaxKeys", "cacheDenials", "failOpen", "leasing", "fleetLeases", FallbackName,
		"applicationRefunds", "throttlekit",
	})
)

// defaultBuckets is the default of the key buckets, in all formats.
const defaultBuckets = 10

// readNativeFile reads the top-level map of a native file.
func (t *fileParser) readNativeFile(n *node) (f File) {
	m := newSection(t, n, nil, n.line)
	if m.rejectThrottleKitFile() {
		return f
	}
	defer t.reportRespellings()
	if e := m.find("version"); e != nil && !isVersion(&e.node, 2) {
		m.reject(e.node.line, m.at.to(e.key), "got %v: write `version: 2`", &e.node)
	}
	policies, hasPolicies := m.optionalMap("policies", "a map from names to policies, such as {api: {limit: 1000, period: 1m}}")
	domains, hasDomains := m.optionalMap("domains", "a map from the names of Envoy's domains to their rules")
	m.reportUnread("", fileKeys)
	switch count := len(policies.node.fields) + len(domains.node.fields); {
	case !hasPolicies && !hasDomains && t.problems.count() == 0:
		m.reportMissing("policies", "a map from names to policies, such as {api: {limit: 1000, period: 1m}}")
	case count > MaxPolicies:
		m.reject(policies.line, policies.at, "got %d policies and domains: at most %d are allowed", count, MaxPolicies)
		return f
	}
	for i := range policies.node.fields {
		e := &policies.node.fields[i]
		f.Policies, t.lines[e.key] = append(f.Policies, policies.child(e).readPolicy(e.key)), e.line
	}
	for i := range domains.node.fields {
		e := &domains.node.fields[i]
		p := domains.child(e).readDomain(e.key)
		if line, isTaken := t.lines[p.Name]; isTaken {
			m.reject(e.line, domains.at.to(e.key), "is stored as %q, like the policy on line %d: rename that policy", p.Name, line)
		}
		f.Policies, t.lines[p.Name] = append(f.Policies, p), e.line
	}
	return f
}

// isVersion reports whether n, the value of the key version, is the given number.
func isVersion(n *node, version float64) bool {
	v, ok := plainNumber(n.value)
	return ok && v == version
}

// readPolicy reads the policy with the given name. The result is valid if no problem was recorded.
func (m section) readPolicy(name string) Policy {
	p, problems := Policy{Name: name}, m.problems.count()
	if !m.isMap("expected a map, such as {limit: 1000, period: 1m}") {
		return p
	}
	m.respell(policySpelling)
	what := "a policy without a limit and a period"
	if m.find("concurrency") == nil || m.find("limit") != nil || m.find("period") != nil || m.find("strategy") != nil {
		what = m.readLimit(&p)
	}
	m.readKind(&p)
	m.readOptions(&p)
	m.readWindows(&p)
	if e := m.find("onMaxKeys"); e != nil && p.CountsAtOwner() && e.node.value == Sketch.String() {
		m.reject(e.line, m.at.to(e.key), "%s", p.overflowProblem())
	}
	m.readFallback(&p)
	if m.problems.count() == problems { // Sizes cannot be checked against an invalid limit.
		m.readPlansAndPatterns(&p)
	} else {
		m.find(plansKey.name)
		m.find(patternsKey.name)
	}
	m.reportUnread(what, policyKeys)
	if m.problems.count() == problems {
		m.reportRefusals(p.check())
	}
	return p
}

// reportRefusals records the refusals of the policy that the section describes, each at the line of its key.
func (m section) reportRefusals(refusals []refusal) {
	for _, r := range refusals {
		if e := m.node.find(r.key); e != nil && r.key != "" {
			m.reject(e.line, m.at.to(r.key), "%s", r.problem)
		} else {
			m.reject(m.line, m.at, "%v", r)
		}
	}
}

// readKind reads the keys fairShare and concurrency into p.
func (m section) readKind(p *Policy) {
	if m.boolean("fairShare") {
		p.Kind = FairShare
	}
	if block, ok := m.optionalMap("concurrency", "a map with the number of requests in flight, such as {limit: 20}"); ok {
		if p.Kind == FairShare {
			m.reject(block.line, block.at, "cannot accompany fairShare: write two policies")
		}
		p.Kind, p.Concurrency = Concurrency, block.readConcurrency()
	}
}

// readOptions reads the keys of a policy whose values do not depend on its other keys.
func (m section) readOptions(p *Policy) {
	p.Description, p.Shadow, p.Overdraft = m.text("description"), m.boolean("shadow"), m.boolean("overdraft")
	if counter := m.text("counter"); counter != p.Name {
		p.Counter = counter
	}
	p.Then, p.Journal, p.PlansFrom = m.text("then"), m.boolean("journal"), m.text("plansFrom")
	p.BlockFor = m.millis("blockFor", 1, escrow.MaxPeriod, 0)
	p.MaxKeys = int(m.whole("maxKeys", 1, MaxMaxKeys, 0))
	if name, ok := m.choice("onMaxKeys", Sketch.String(), "got", overflowNames); ok {
		p.OnMaxKeys = Overflow(slices.Index(overflowNames, name))
	}
	p.NoDenialCache, p.NeverFailsOpen = m.isFalse("cacheDenials"), m.isFalse("failOpen")
	p.Leasing, p.FleetLeases = m.readLeasing(), m.boolean("fleetLeases")
	p.ApplicationRefunds = m.boolean("applicationRefunds")
	p.ThrottleKit = m.readOrigin()
}

// readLimit reads the limitKeys of a policy or a window into p. It returns a description of the limit for the
// messages about keys that it does not use, or "" if the limit is too wrong to say which those are.
func (m section) readLimit(p *Policy) (what string) {
	name, ok := m.choice("strategy", string(FixedWindow), "unknown strategy", strategies)
	if !ok {
		return ""
	}
	p.Strategy = Strategy(name)
	if p.HasFixedWindows() {
		if m.find("limit") == nil {
			m.reportMissing("limit", "the number of units in each period, such as 1000")
		}
		p.Limit = escrow.Credits(m.whole("limit", 0, int64(escrow.MaxCredits), 0))
		p.Cadence, what = m.readCadence()
		return what
	}
	r := strategy.Params{Name: p.Strategy, Limit: m.readRateLimit(), Period: m.readRatePeriod()}
	switch p.Strategy {
	case GCRA:
		r.Burst = m.burst(r.Limit)
	case TokenBucket:
		r.Burst = m.number("burst", aboveZero, r.Limit)
	case SlidingWindow:
		r.Buckets = m.buckets()
	case LeakyBucket:
		if m.find("maxDelay") == nil {
			m.reportMissing("maxDelay", "the longest delay of a request, such as 2s")
		}
		r.MaxDelay = m.duration("maxDelay", strategy.MaxQueue)
	}
	p.Rate = r
	return "the strategy " + name
}

// readRateLimit returns the limit of a strategy without fixed windows, or 0 if it is missing or invalid.
func (m section) readRateLimit() float64 {
	if e := m.find("limit"); e != nil {
		if limit, ok := m.numberOf(e); ok && limit == 0 {
			m.reject(e.node.line, m.at.to(e.key), "got 0: this strategy needs a rate: use the strategy fixedWindow, "+
				`or keep a limit above 0 and give the pattern "*" a limit of 0`)
			return 0
		}
	}
	return m.required("limit", aboveZero)
}

// readRatePeriod returns the period of a strategy without fixed windows in ms, or 0 if it is missing or invalid.
func (m section) readRatePeriod() float64 {
	e := m.find("period")
	if e == nil {
		m.reportMissing("period", "a duration such as 30s, 1m or 1h")
		return 0
	}
	if e.node.value == escrow.Never.String() {
		m.reject(e.node.line, m.at.to(e.key), "got %v: a prepaid balance does not refill: remove the key strategy", &e.node)
		return 0
	}
	if kind, ok := calendarKindOf(&e.node); ok {
		m.reject(e.node.line, m.at.to(e.key), "got %v: only the strategy fixedWindow follows the calendar: write `period: %s`",
			&e.node, usualLengths[kind])
		return 0
	}
	problems := m.problems.count()
	ms := m.duration("period", float64(escrow.MaxPeriod))
	if ms == 0 && m.problems.count() == problems {
		m.reject(e.node.line, m.at.to(e.key), "got %v: must be longer than 0ms", &e.node)
	}
	return ms
}

// burst reads the burst of a gcra policy, which defaults to limit.
func (m section) burst(limit float64) float64 {
	burst := m.number("burst", oneOrMore, limit)
	if burst > 0 && burst < 1 && m.find("burst") == nil {
		m.reportMissing("burst", "a number of at least 1, since limit, its default, is "+formatNumber(limit))
	}
	return burst
}

func (m section) buckets() int {
	return int(m.whole("buckets", 1, strategy.MaxBuckets, defaultBuckets))
}
