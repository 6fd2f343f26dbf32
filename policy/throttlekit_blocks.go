package policy

import (
	"math"
	"slices"

	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/escrow"
)

// readBlock reads a policy with the named block, which may be "", into p. It returns a description of the
// policy for the messages about keys that it does not use, or "" if its strategy is missing or unknown.
func (m section) readBlock(p *Policy, name string) (what string) {
	what = "a policy with " + name
	switch name {
	case tokenBudget, fleetBudget:
		m.block(name).readBudget(p, name)
	case fairEscrow, federatedFairEscrow:
		m.block(name).readFairEscrow(p, name)
	case localConcurrency, distributedConcurrency:
		what = "concurrency without a strategy"
		if m.find("strategy") != nil {
			what = m.readRate(p)
		}
		p.Kind, p.Concurrency = Concurrency, m.block(name).readThrottleKitConcurrency(name)
	case twoTier:
		what = m.readRate(p)
		m.block(name).readTwoTier(p)
	case federated:
		what = m.readFederatedRate(p)
		m.block(name).readFederated(p)
	default:
		what = m.readRate(p)
	}
	return what
}

// block returns the section for the value of key, which must be present.
func (m section) block(key string) section {
	m.find(key)
	e := m.node.find(key)
	b := m.child(e)
	if e.node.kind == null { // The ThrottleKit contract only checks that the key is present.
		m.warnOrReject(e.line, b.at, "got nothing: read as a map without keys")
		b.node = &node{kind: mapping, line: e.line}
	}
	return b
}

// windowMs returns the cadence for the key windowMs of a block.
func (b section) windowMs() escrow.Cadence {
	return escrow.Cadence{Kind: escrow.Fixed, Period: escrow.Millis(b.whole("windowMs", 1, int64(escrow.MaxPeriod), 0))}
}

// readBudget reads a tokenBudget or fleetBudget block into p. setCounters converts its prefix.
func (b section) readBudget(p *Policy, name string) {
	p.Strategy, p.Overdraft = FixedWindow, true
	if !b.isMap("expected an object: a map with budget and windowMs") {
		return
	}
	if budget, window := b.find("budget"), b.find("windowMs"); budget == nil || window == nil {
		b.reject(b.line, b.at, "both `budget` and `windowMs` are required: numbers of at least 1")
	} else {
		p.Limit, p.Cadence = b.credits("budget"), b.windowMs()
	}
	p.MaxKeys = int(b.floor("maxKeys", 1, MaxMaxKeys, 0))
	known := []string{"budget", "windowMs", "maxKeys"}
	if name == fleetBudget {
		b.prefix()
		known = append(known, "prefix")
	}
	b.reportUnread(name, known)
}

// readFairEscrow reads a fairEscrow or federatedFairEscrow block into p.
func (b section) readFairEscrow(p *Policy, name string) {
	p.Kind, p.Strategy = FairShare, FixedWindow
	if !b.isMap("expected an object: a map with limit and windowMs") {
		return
	}
	p.Limit, p.Cadence = b.credits("limit"), b.windowMs()
	if b.find("windowMs") == nil {
		b.reportMissing("windowMs", "a number of ms")
	}
	p.MaxKeys = int(b.floor("maxKeys", 1, MaxMaxKeys, 0))
	if weights, ok := b.optionalMap("weights", "an object: a map from tenants to their weights"); ok {
		weights.readWeights(p)
	}
	// ignored lists the keys that are accepted but do not affect the policy. Looking them up marks them as read.
	ignored := []string{"costRoom", "costRoomMaxKeys", "costRoomRingSize", "unit"}
	if name == federatedFairEscrow {
		b.checkSharedPool(p.Name)
		ignored = append(ignored, "region", "key", "prefix")
	}
	for _, key := range ignored {
		b.find(key)
	}
	b.reportUnread(name, append(ignored, "limit", "windowMs", "maxKeys", "weights"))
}

// readWeights reads a map from the exact names of tenants to their weights, and gives p a pattern for each tenant.
func (m section) readWeights(p *Policy) {
	for i := range m.node.fields {
		f := &m.node.fields[i]
		pattern := exactPattern(f.key)
		if err := checkPattern(pattern); err != nil {
			m.reject(f.line, m.at, "weight of %.40q: %v", f.key, err)
		} else if n := m.readWeight(f); n > 0 {
			p.Patterns.Set(pattern, Size{Weight: n})
		}
	}
	if err := patternsKey.check(p); err != nil {
		m.reject(m.line, m.at, "%v", err)
	}
}

// checkSharedPool rejects a policy that, in the ThrottleKit contract, would share its budget with
// an earlier policy. In tkcoord each would have its own budget, so together they would admit more
// than intended.
func (b section) checkSharedPool(policy string) {
	id := [2]string{"", policy}
	for i, key := range []string{"prefix", "key"} {
		if e := b.find(key); e != nil {
			id[i] = e.node.value
		}
	}
	if other, ok := b.pools[id]; ok && other != policy {
		b.reject(b.line, b.at,
			"shares the budget of %q in the ThrottleKit contract, which tkcoord does not support: write one policy for both", other)
		return
	}
	b.pools[id] = policy
}

// readThrottleKitConcurrency reads a concurrency or distributedConcurrency block.
func (b section) readThrottleKitConcurrency(name string) concurrency.Config {
	c := concurrency.DefaultConfig()
	if !b.isMap("expected an object: a map with minLimit and maxLimit") {
		return c
	}
	c.MinLimit = int(b.floor("minLimit", 1, concurrency.MaxMaxLimit, int64(c.MinLimit)))
	c.MaxLimit = int(b.floor("maxLimit", 1, concurrency.MaxMaxLimit, int64(c.MaxLimit)))
	c.InitialLimit = int(b.floor("initialLimit", 1, concurrency.MaxMaxLimit, int64(c.MinLimit)))
	algorithm, _ := b.choice("algorithm", string(c.Algorithm), "got", []string{string(concurrency.Gradient2), string(concurrency.AIMD)})
	c.Algorithm = concurrency.Algorithm(algorithm)
	b.readEstimator(&c)
	c.Heartbeat = b.heartbeatMs(c.Heartbeat)
	switch {
	case c.MaxLimit < c.MinLimit:
		b.reject(b.line, b.at, "maxLimit: got %d: must be at least minLimit, which is %d", c.MaxLimit, c.MinLimit)
	case c.InitialLimit < c.MinLimit || c.InitialLimit > c.MaxLimit:
		b.reject(b.line, b.at, "initialLimit: got %d: must be from minLimit (%d) to maxLimit (%d)", c.InitialLimit, c.MinLimit, c.MaxLimit)
	}
	known := slices.Concat([]string{"minLimit", "maxLimit", "initialLimit", "heartbeatMs"}, estimatorKeys)
	if name == distributedConcurrency {
		const failClosed, localOnly = "fail-closed", "local-only"
		aggregate, _ := b.choice("aggregate", string(concurrency.Median), "got",
			[]string{string(concurrency.Median), string(concurrency.Minimum)})
		outage, _ := b.choice("onCoordinatorOutage", failClosed, "got", []string{failClosed, localOnly})
		c.Aggregate, c.LocalOnly = concurrency.Aggregate(aggregate), outage == localOnly
		// Accept and ignore prefix. In ThrottleKit it prefixes the keys in a store, but here each
		// policy has its own limit regardless.
		b.find("prefix")
		known = append(known, "aggregate", "onCoordinatorOutage", "prefix")
	}
	b.reportUnread(name, known)
	if !c.Adaptive() {
		return fixedConcurrency(c)
	}
	return c
}

// heartbeatMs reads the key of that name. The ThrottleKit contract accepts any interval, so a value outside
// the supported range is clamped with a warning.
func (b section) heartbeatMs(def concurrency.Millis) concurrency.Millis {
	given := concurrency.Millis(b.whole("heartbeatMs", 1, math.MaxInt32, int64(def)))
	taken := min(max(given, concurrency.MinHeartbeat), concurrency.MaxHeartbeat)
	if taken != given {
		b.warnings.add(b.file, b.line, b.at, "heartbeatMs: got %d, which is read as %d: edges report every %d to %d ms",
			given, taken, concurrency.MinHeartbeat, concurrency.MaxHeartbeat)
	}
	return taken
}

// readTwoTier reads a twoTier block into p.
func (b section) readTwoTier(p *Policy) {
	if !b.isMap("expected an object: a map with mode and batch") {
		return
	}
	mode, ok := b.choice("mode", "leased", "got", []string{"leased", "strict", "cached-deny"})
	if !ok {
		return
	}
	p.NoDenialCache = mode == "strict"
	if mode == "leased" {
		if b.find("batch") == nil {
			b.reportMissing("batch", "leased mode requires lease.batch, a number of at least 1")
		}
		p.Leasing = Leasing{
			ByNodes: true, Batch: int(b.floor("batch", 1, int64(escrow.MaxCredits), 1)), LowWater: b.number("lowWater", countRange, 0),
		}
		b.boolean("windowCoupled") // It has no effect, because credits always expire with their window.
		p.Leasing.ReturnIdleAfter = escrow.Millis(math.Ceil(b.number("returnIdleAfterMs", idleTimeRange, 0)))
	}
	b.reportUnread("mode "+mode, []string{"mode", "batch", "lowWater", "windowCoupled", "returnIdleAfterMs"})
}

// defaultFederatedBatch is the contract's default for federated.batch. With this value, keys earn their leases.
const defaultFederatedBatch = 16

// readFederated reads a federated block into p.
func (b section) readFederated(p *Policy) {
	p.Leasing.ByNodes, p.NeverFailsOpen, p.FleetLeases = true, true, true
	if !b.isMap("expected an object: a map with batch") {
		return
	}
	if e := b.find("region"); e != nil && e.node.kind != text {
		b.warnOrReject(e.node.line, b.at.to("region"), "got %v: must be a string", &e.node)
	}
	b.prefix()
	if batch := b.floor("batch", 1, int64(escrow.MaxCredits), defaultFederatedBatch); batch != defaultFederatedBatch {
		p.Leasing.Batch = int(batch)
	}
	b.reportUnread(federated, []string{"region", "batch", "prefix"})
}
