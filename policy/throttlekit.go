package policy

import (
	"fmt"
	"slices"
	"strings"
)

// This file and the others whose names begin with throttlekit convert the files of ThrottleKit to policies.
// docs/reference/throttlekit.md says what each block becomes, and where tkcoord differs from that contract.

// These are the blocks of a policy in a file of ThrottleKit.
const (
	tokenBudget            = "tokenBudget"
	fleetBudget            = "fleetBudget"
	fairEscrow             = "fairEscrow"
	federatedFairEscrow    = "federatedFairEscrow"
	localConcurrency       = "concurrency"
	distributedConcurrency = "distributedConcurrency"
	twoTier                = "twoTier"
	federated              = "federated"
)

// throttleKitBlocks lists the blocks in the order of the contract.
var throttleKitBlocks = []string{
	tokenBudget, fleetBudget, fairEscrow, federatedFairEscrow, localConcurrency, distributedConcurrency, twoTier, federated,
}

// limiterKeys lists the other keys of a policy in a file of ThrottleKit.
var limiterKeys = []string{
	"strategy", "limit", "period", "windowMs", "periodMs", "burst", "capacity", "refillPerSec", "buckets", "ratePerSec", "maxQueueMs",
	"resetCadence", "anchor", "offsetMinutes", "weekStartsOn", "prefix",
}

// An Origin says how a policy was written in a file of ThrottleKit. It matters only to the services of throttlekit.v1,
// which refuse some RPCs for some blocks, and report the original strategy. The zero Origin is that of all other policies.
type Origin struct {
	// Strategy is the value of the key strategy, and Block is the name of the policy's block. Either may be empty.
	Strategy, Block string
}

// originRefuses reports whether the contract refuses op, which is one of its RPCs, for the policy's original block.
func (p *Policy) originRefuses(op Operation) bool {
	switch p.ThrottleKit.Block {
	case "":
		return op == Debit && p.ThrottleKit.Strategy != ""
	case tokenBudget, fleetBudget:
		return op == Check
	case twoTier: // The mode strict serves Peek and Forecast.
		return op == Debit || op != Check && !p.NoDenialCache
	}
	return op != Check
}

// ContractStrategy returns the strategy that the Monitor service and the metrics of the ThrottleKit contract report.
// It is empty for a token budget or a fleet budget, which have no strategy in the contract.
func (p *Policy) ContractStrategy() Strategy {
	if o := p.ThrottleKit; o.Strategy != "" || o.Block == tokenBudget || o.Block == fleetBudget {
		return Strategy(o.Strategy)
	}
	return p.Strategy
}

func (o Origin) validate() error {
	switch {
	case o.Strategy != "" && !slices.Contains(throttleKitStrategies, o.Strategy):
		return fmt.Errorf("strategy %.40q is none of %s", o.Strategy, strings.Join(throttleKitStrategies, ", "))
	case o.Block != "" && !slices.Contains(throttleKitBlocks, o.Block):
		return fmt.Errorf("block %.40q is none of %s", o.Block, strings.Join(throttleKitBlocks, ", "))
	}
	return nil
}

// readOrigin reads the key throttlekit of a native file.
func (m section) readOrigin() Origin {
	b, ok := m.optionalMap("throttlekit", "a map as tkcoord policy convert writes it, such as {strategy: quota}")
	if !ok {
		return Origin{}
	}
	o := Origin{Strategy: b.text("strategy"), Block: b.text("block")}
	b.reportUnread("", []string{"strategy", "block"})
	return o
}

// format returns the value of the key throttlekit.
func (o Origin) format() string {
	var w writer
	w.word("strategy", o.Strategy, "")
	w.word("block", o.Block, "")
	return w.flowMap()
}

// readThrottleKitFile reads the top-level map of a file of ThrottleKit.
func (t *fileParser) readThrottleKitFile(n *node) File {
	m := newSection(t, n, config, n.line)
	if !m.isMap("expected an object at the top level") {
		return File{}
	}
	if e := m.find("version"); e != nil && !isVersion(&e.node, 1) {
		m.reject(e.node.line, m.at.to("version"), "got %v: must be 1 in a file with `limiters`, or 2 in one with `policies`", &e.node)
	}
	prefix := m.readDefaults()
	for _, block := range []string{"capture", "replay"} {
		if e := m.find(block); e != nil {
			t.warnings.add(t.file, e.line, config.to(block), "has no effect here: see tkcoord policy preview --replay")
		}
	}
	limiters := m.find("limiters")
	if limiters == nil {
		t.reject(n.line, config, "missing `limiters` map of ThrottleKit, or `policies` map: write, for example, "+
			"`policies: {api: {limit: 1000, period: 1m}}`")
		return File{}
	}
	f := m.child(limiters).readLimiters(prefix)
	m.reportUnread("", []string{"version", "defaults", "limiters", "capture", "replay"})
	return f
}

// readDefaults reads the key defaults, and returns the prefix for policies that do not set their own, or nil.
func (m section) readDefaults() *field {
	b, ok := m.optionalMap("defaults", "an object")
	if !ok {
		return nil
	}
	prefix := b.prefix()
	b.reportUnread("", []string{"prefix"})
	return prefix
}

// readLimiters reads the value of the key limiters. defaultPrefix is the result of readDefaults.
func (m section) readLimiters(defaultPrefix *field) (f File) {
	if !m.isMap("expected an object: a map from names to policies") {
		return f
	}
	if n := len(m.node.fields); n > MaxPolicies {
		m.reject(m.line, m.at, "got %d policies: at most %d are allowed", n, MaxPolicies)
		return f
	}
	for i := range m.node.fields {
		e := &m.node.fields[i]
		f.Policies, m.lines[e.key] = append(f.Policies, m.child(e).readLimiter(e.key)), e.line
	}
	m.setCounters(f.Policies, m.node, defaultPrefix)
	return f
}

// readLimiter converts the policy with the given name. The result is valid if no problem was recorded.
func (m section) readLimiter(name string) Policy {
	p := Policy{Name: name}
	if err := checkName(name); err != nil {
		m.reject(m.line, m.at, "%v", err)
	}
	if !m.isMap("expected an object: a map with strategy and its parameters") {
		return p
	}
	m.prefix()
	block, ok := m.onlyBlock()
	if !ok {
		return p
	}
	p.ThrottleKit.Block = block
	what := m.readBlock(&p, block)
	p.ApplicationRefunds = p.Strategy != "" // An application that embeds ThrottleKit can reset its keys.
	if block != "" && p.Strategy == LeakyBucket {
		m.reject(m.line, m.at.to(block),
			"not with strategy leakyBucket: only a plain check can return the delay for which a request must wait")
	}
	m.reportUnread(what, slices.Concat(limiterKeys, throttleKitBlocks))
	return p
}

// onlyBlock returns the name of the block that the policy declares, or "" if it has none. If it
// declares several, onlyBlock records a problem and returns false.
func (m section) onlyBlock() (string, bool) {
	var declared []string
	for _, b := range throttleKitBlocks {
		if e := m.node.find(b); e != nil && e.node.kind != invalid {
			declared = append(declared, b)
		}
	}
	switch {
	case len(declared) == 0:
		return "", true
	case len(declared) > 1:
		m.reject(m.line, m.at, "a policy may declare at most one of %s: got %s",
			strings.Join(throttleKitBlocks, " / "), strings.Join(declared, " and "))
		return "", false
	}
	return declared[0], true
}
