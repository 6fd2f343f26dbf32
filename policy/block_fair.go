package policy

import (
	"fmt"
	"math"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/fair"
)

// fairBlock describes policies whose budget is shared among tenants by weight.
var fairBlock = block{
	names: []string{"fairEscrow", "federatedFairEscrow"},
	read: func(m section, p *Policy, name string) string {
		m.block(name).readFair(p, name)
		return "a policy with " + name
	},
	write: func(w *writer, p *Policy) {
		w.block = "fairEscrow"
		w.int("limit", int64(p.Limit))
		w.int("windowMs", int64(p.Cadence.Period))
		w.keyBound(p)
	},
	checkStrategy: func(p *Policy) error {
		if p.Strategy != FixedWindow {
			return fmt.Errorf("a fair policy counts by %s, not by %.40q", FixedWindow, string(p.Strategy))
		}
		return nil
	},
}

// readFair reads a fairEscrow or federatedFairEscrow block into p.
func (b section) readFair(p *Policy, name string) {
	p.Kind, p.Strategy = Fair, FixedWindow
	if !b.isMap("expected an object: a map with limit and windowMs") {
		return
	}
	p.Limit = b.credits("limit")
	if b.find("windowMs") == nil {
		b.reportMissing("windowMs", "a number of ms")
	} else {
		p.Cadence = escrow.Cadence{Kind: escrow.Fixed, Period: escrow.Millis(b.whole("windowMs", 1, int64(escrow.MaxPeriod), 0))}
	}
	p.MaxKeys = int(b.floor("maxKeys", 1, MaxMaxKeys, int64(p.MaxKeys)))
	p.OnMaxKeys = b.readOverflow(p.OnMaxKeys)
	p.Patterns = b.readWeights()
	// ignored lists the keys of the ThrottleKit contract that are accepted but do not affect the
	// policy. Looking them up marks them as read.
	ignored := []string{"costRoom", "costRoomMaxKeys", "costRoomRingSize", "unit"}
	if name == "federatedFairEscrow" {
		b.checkSharedPool(p.Name)
		ignored = append(ignored, "region", "key", "prefix")
	}
	for _, key := range ignored {
		b.find(key)
	}
	b.readRegionMinimum(p)
	b.reportUnread(name, append(ignored, "limit", "windowMs", "maxKeys", "onMaxKeys", "weights", "regionMinimum"))
}

// readWeights reads the weights key, which maps the exact names of tenants to numbers, and returns a
// pattern for each tenant.
func (b section) readWeights() Sizes {
	e := b.find("weights")
	if e == nil {
		return ""
	}
	w := newSection(b.fileParser, &e.node, b.at.to(e.key), e.line)
	if !w.isMap("expected an object: a map from tenants to their weights") {
		return ""
	}
	by := map[string]Size{}
	for i := range e.node.fields {
		f := &e.node.fields[i]
		pattern := exactPattern(f.key)
		if err := checkPattern(pattern); err != nil {
			w.reject(f.line, w.at, "weight of %.40q: %v", f.key, err)
			continue
		}
		if n := w.readWeight(f); n > 0 {
			by[pattern] = Size{Weight: n}
		}
	}
	all := SizesOf(by)
	if err := patternsKey.check(&Policy{Kind: Fair, Strategy: FixedWindow, Patterns: all}); err != nil {
		w.reject(e.line, w.at, "%v", err)
	}
	return all
}

// readWeight returns the value of a field as a weight, or 0 if it is invalid.
func (m section) readWeight(f *field) fair.Weight {
	maxWeight := float64(fair.MaxWeight / fair.One)
	x, ok := m.numberOf(f)
	if !ok || x < 1/float64(fair.One) || x > maxWeight {
		m.reject(f.node.line, m.at.to(f.key), "got %v: weight must be a positive number, from 0.001 to %v", &f.node, maxWeight)
		return 0
	}
	n := fair.Weight(math.Round(x * float64(fair.One)))
	if counts := float64(n) / float64(fair.One); counts != x {
		m.warnOrReject(f.node.line, m.at.to(f.key), "got %v: counts as %v", &f.node, counts)
	}
	return n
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
