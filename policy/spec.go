package policy

import (
	"slices"
	"strings"
)

// blocks lists the keys that select a policy's kind, in the order of the ThrottleKit contract.
var blocks = []string{
	"tokenBudget", "fleetBudget", "fairEscrow", "federatedFairEscrow", "concurrency", "distributedConcurrency", "twoTier", "federated",
	"descriptors", // a tkcoord extension
}

// policyKeys lists the keys of a policy other than blocks.
var policyKeys = []string{
	"strategy", "limit", "period", "windowMs", "periodMs", "burst", "capacity", "refillPerSec", "buckets", "ratePerSec", "maxQueueMs",
	"resetCadence", "anchor", "offsetMinutes", "weekStartsOn", "timezone", "billingDays",
	"maxKeys", "onMaxKeys", "cacheDenials", "leasing", "prefix", "plans", "patterns", "windows", "blockFor",
	"regionMinimum", "shadow",
}

const defaultBuckets = 10 // the ThrottleKit contract's default

// readPolicy reads one policy. The result is valid if no problem was recorded.
func (t *fileParser) readPolicy(e *field, limiters *path) Policy {
	m := newSection(t, &e.node, limiters.to(e.key), e.line)
	if err := checkName(e.key); err != nil {
		t.reject(e.line, m.at, "%v", err)
	}
	if !m.isMap("expected an object: a map with strategy and its parameters") {
		return Policy{}
	}
	problems := m.problems.count()
	p := Policy{Name: e.key, MaxKeys: int(m.whole("maxKeys", 1, MaxMaxKeys, DefaultMaxKeys))}
	p.OnMaxKeys = m.readOverflow(Sketch)
	m.prefix()
	what, ok := m.readLimit(&p)
	if !ok {
		return p
	}
	p.BlockFor = m.readBlockFor(&p)
	m.readShadow(&p)
	windows := m.readWindows(&p)
	if m.problems.count() == problems { // Sizes cannot be checked against an invalid limit.
		m.readPlansAndPatterns(&p, windows)
	} else {
		m.find(plansKey.name)
		m.find(patternsKey.name)
	}
	p.Windows = WindowsOf(windows)
	if p.acceptsCacheDenials() && m.find("cacheDenials") != nil {
		p.NoDenialCache = !m.boolean("cacheDenials")
	}
	m.readRegionMinimum(&p)
	if err := p.checkRegionMinimum(); err != nil && m.problems.count() == problems {
		m.reject(m.line, m.at, "%v", err)
	}
	if p.acceptsLeasing() {
		leasing, _ := m.choice("leasing", "auto", "got", []string{"auto", "never"})
		p.NeverLeases = leasing == "never"
	}
	m.reportUnread(what, slices.Concat(policyKeys, blocks))
	return p
}

// readLimit reads the strategy and the block of a policy or a window into p. It returns a description
// of them for use in error messages. ok is false if there are several blocks.
func (m section) readLimit(p *Policy) (what string, ok bool) {
	name, ok := m.onlyBlock()
	if !ok {
		return "", false
	}
	b, ok := blockNamed(name)
	if !ok {
		return m.readRate(p), true
	}
	what = b.read(m, p, name)
	if p.Rate.Name == LeakyBucket {
		m.reject(m.line, m.at.to(name), "%v", errLeakyBlock)
	}
	return what, true
}

// acceptsCacheDenials reports whether the key cacheDenials applies to p. It does not apply to the
// twoTier modes strict and cached-deny, which already say whether denials are cached.
func (p *Policy) acceptsCacheDenials() bool {
	return (p.Serves(Check) || p.Serves(Debit)) && p.Tier.Mode != Strict && p.Tier.Mode != CachedDeny
}

// acceptsLeasing reports whether the key leasing applies to p. It does not apply to the blocks federated
// and twoTier, whose purpose is to say how credits are leased.
func (p *Policy) acceptsLeasing() bool {
	return (p.Serves(Check) || p.Serves(Debit)) && p.Kind != Federated && p.Kind != TwoTier
}

// onlyBlock returns the name of the block that the policy declares, or "" if it has none. If it
// declares several, onlyBlock records a problem and returns false.
func (m section) onlyBlock() (string, bool) {
	var declared []string
	for _, b := range blocks {
		if e := m.node.find(b); e != nil && e.node.kind != invalid {
			declared = append(declared, b)
		}
	}
	switch {
	case len(declared) == 0:
		return "", true
	case len(declared) > 1:
		m.reject(m.line, m.at, "a policy may declare at most one of %s: got %s",
			strings.Join(blocks, " / "), strings.Join(declared, " and "))
		return "", false
	}
	return declared[0], true
}
