package policy

import (
	"slices"
	"strings"
)

// blocks are the keys that say of which kind a policy is, in the order of the
// contract.
var blocks = []string{
	"tokenBudget", "fleetBudget", "fairEscrow", "federatedFairEscrow", "concurrency", "distributedConcurrency", "twoTier", "federated",
	"descriptors", // not of the contract
}

// policyKeys are all keys of a policy beside blocks.
var policyKeys = []string{
	"strategy", "limit", "period", "windowMs", "periodMs", "burst", "capacity", "refillPerSec", "buckets", "ratePerSec", "maxQueueMs",
	"resetCadence", "anchor", "offsetMinutes", "weekStartsOn", "maxKeys", "prefix",
}

const defaultBuckets = 10 // of the contract

// policy reads one policy. It is valid if no problem was reported.
func (t *tree) policy(e *field, limiters *path) Policy {
	m := newSection(t, &e.node, limiters.to(e.key), e.line)
	if err := checkName(e.key); err != nil {
		t.refuse(e.line, m.at, "%v", err)
	}
	if !m.isMap("expected an object: a map with strategy and its parameters") {
		return Policy{}
	}
	p := Policy{Name: e.key, MaxKeys: int(m.whole("maxKeys", 1, MaxMaxKeys, DefaultMaxKeys))}
	m.prefix()
	name, ok := m.onlyBlock()
	if !ok {
		return p
	}
	var what string
	if b, ok := declares(name); ok {
		what = b.read(m, &p, name)
		if p.Rate.Name == LeakyBucket {
			m.refuse(m.line, m.at.to(name), "%v", errLeakyBlock)
		}
	} else {
		what = m.rate(&p)
	}
	m.rest(what, slices.Concat(policyKeys, blocks))
	return p
}

// onlyBlock returns the block that a policy declares, "" for none. It reports
// false, and a problem, if there are several.
func (m section) onlyBlock() (string, bool) {
	var declared []string
	for _, b := range blocks {
		if e := m.node.find(b); e != nil && e.node.kind != refused {
			declared = append(declared, b)
		}
	}
	switch {
	case len(declared) == 0:
		return "", true
	case len(declared) > 1:
		m.refuse(m.line, m.at, "a policy may declare at most one of %s: got %s", strings.Join(blocks, " / "), strings.Join(declared, " and "))
		return "", false
	}
	return declared[0], true
}
