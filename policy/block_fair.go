package policy

import (
	"fmt"
	"math"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/fair"
)

// Ways in which tenants share a budget.
const (
	guaranteed = "guaranteed"
	reference  = "reference"
)

// A Sharing holds the keys of the block fairEscrow beside the limit.
type Sharing struct {
	// Reference: the tenants share as in the ThrottleKit contract, see fair.Reference, and not
	// as in a fair.Pot.
	Reference bool
	Weights   Weights
}

// fairBlock is for budgets that tenants share by weights.
var fairBlock = block{
	names: []string{"fairEscrow", "federatedFairEscrow"},
	read: func(m section, p *Policy, name string) string {
		m.block(name).fair(p, name)
		return "a policy with " + name
	},
	write: func(w *writer, p *Policy) {
		w.block = "fairEscrow"
		w.int("limit", int64(p.Limit))
		w.int("windowMs", int64(p.Cadence.Period))
		w.word("weights", p.Sharing.Weights.String(), "{}")
		mode := guaranteed
		if p.Sharing.Reference {
			mode = reference
		}
		w.word("mode", mode, guaranteed)
		w.intOr("maxKeys", int64(p.MaxKeys), DefaultMaxKeys)
	},
	strategy: func(p *Policy) error {
		if p.Strategy != FixedWindow {
			return fmt.Errorf("a fair policy counts by %s, not by %.40q", FixedWindow, string(p.Strategy))
		}
		return nil
	},
	stray: func(p *Policy) error {
		if p.Sharing != (Sharing{}) {
			return fmt.Errorf("a %v policy has no tenants that share its budget", p.Kind)
		}
		return nil
	},
	wrong: func(p *Policy) error { return p.Sharing.Weights.validate() },
}

// fair reads fairEscrow or federatedFairEscrow.
func (b section) fair(p *Policy, name string) {
	p.Kind, p.Strategy = Fair, FixedWindow
	if !b.isMap("expected an object: a map with limit and windowMs") {
		return
	}
	p.Limit = b.credits("limit")
	if b.find("windowMs") == nil {
		b.missing("windowMs", "a number of ms")
	} else {
		p.Cadence = escrow.Cadence{Kind: escrow.Fixed, Period: escrow.Millis(b.whole("windowMs", 1, int64(escrow.MaxPeriod), 0))}
	}
	p.MaxKeys = int(b.floor("maxKeys", 1, MaxMaxKeys, int64(p.MaxKeys)))
	mode, _ := b.choice("mode", guaranteed, "got", []string{guaranteed, reference})
	p.Sharing = Sharing{Reference: mode == reference, Weights: b.weights()}
	without := []string{"costRoom", "costRoomMaxKeys", "costRoomRingSize", "unit"}
	if name == "federatedFairEscrow" {
		b.pool(p.Name)
		without = append(without, "region", "key", "prefix")
	}
	for _, key := range without {
		b.find(key)
	}
	b.rest(name, append(without, "limit", "windowMs", "maxKeys", "weights", "mode"))
}

// weights reads the key of that name: a map from tenants and patterns to numbers.
func (b section) weights() Weights {
	e := b.find("weights")
	if e == nil {
		return ""
	}
	w := newSection(b.tree, &e.node, b.at.to(e.key), e.line)
	if !w.isMap("expected an object: a map from tenants to their weights") {
		return ""
	}
	by := map[string]fair.Weight{}
	for i := range e.node.fields {
		f := &e.node.fields[i]
		if err := checkTenant(f.key); err != nil {
			w.refuse(f.line, w.at, "%v", err)
			continue
		}
		most := float64(fair.MaxWeight / fair.One)
		x, ok := w.numberOf(f)
		if !ok || x < 1/float64(fair.One) || x > most {
			w.refuse(f.node.line, w.at.to(f.key), "got %v: weight must be a positive number, from 0.001 to %v", &f.node, most)
			continue
		}
		n := fair.Weight(math.Round(x * float64(fair.One)))
		if counts := float64(n) / float64(fair.One); counts != x {
			w.remark(f.node.line, w.at.to(f.key), "got %v: counts as %v", &f.node, counts)
		}
		by[f.key] = n
	}
	all := WeightsOf(by)
	if err := all.validate(); err != nil {
		w.refuse(e.line, w.at, "%v", err)
	}
	return all
}

// pool refuses a policy that shares its budget with an earlier one of the file. Each would
// have a budget of its own here, and both together would admit more than one.
func (b section) pool(policy string) {
	id := [2]string{"", policy}
	for i, key := range []string{"prefix", "key"} {
		if e := b.find(key); e != nil {
			id[i] = e.node.value
		}
	}
	if other, ok := b.pools[id]; ok && other != policy {
		b.refuse(b.line, b.at, "shares the budget of %q in the ThrottleKit contract, which is not served here: write one policy for both", other)
		return
	}
	b.pools[id] = policy
}
