package policy

import (
	"fmt"
	"math"

	"github.com/tkcoord/tkcoord/escrow"
)

const defaultFederatedBatch = 16 // of the contract

var federatedBlock = block{
	names: []string{"federated"},
	read: func(m section, p *Policy, name string) string {
		what := m.federatedRate(p)
		m.block(name).federated(p)
		return what
	},
	write: func(w *writer, p *Policy) {
		w.block = "federated"
		w.intOr("batch", int64(p.Batch), defaultFederatedBatch)
		if p.Reserve > 0 {
			w.number("reserve", float64(p.Reserve)/float64(Whole))
		}
	},
	strategy: func(p *Policy) error {
		if p.Strategy != FixedWindow && p.Strategy != SlidingWindow && p.Strategy != Quota {
			return fmt.Errorf("strategy %.40q cannot be federated: it is none of %s, %s, %s", string(p.Strategy), FixedWindow, SlidingWindow, Quota)
		}
		return nil
	},
	stray: func(p *Policy) error {
		if p.Batch != 0 {
			return fmt.Errorf("a %v policy has no batch outside of its tier (%d)", p.Kind, p.Batch)
		}
		if p.Reserve != 0 {
			return fmt.Errorf("a %v policy has no reserve", p.Kind)
		}
		return nil
	},
	wrong: func(p *Policy) error {
		if p.Batch < 1 || p.Batch > int(escrow.MaxCredits) {
			return fmt.Errorf("batch %d is outside [1, %d]", p.Batch, escrow.MaxCredits)
		}
		if p.Reserve > Whole {
			return fmt.Errorf("a reserve of %d millionths is more than the limit", p.Reserve)
		}
		return nil
	},
}

// federated reads the block of that name.
func (b section) federated(p *Policy) {
	p.Kind = Federated
	if !b.isMap("expected an object: a map with batch") {
		return
	}
	if e := b.find("region"); e != nil && e.node.kind != text {
		b.remark(e.node.line, b.at.to("region"), "got %v: must be a string", &e.node)
	}
	b.prefix()
	p.Batch = int(b.floor("batch", 1, int64(escrow.MaxCredits), defaultFederatedBatch))
	if e := b.find("reserve"); e != nil {
		if x, ok := b.numberOf(e); !ok || !(x >= 0 && x <= 1) {
			b.refuse(e.node.line, b.at.to("reserve"), "got %v: must be a part of the limit, from 0 to 1", &e.node)
		} else {
			p.Reserve = Fraction(math.Round(x * float64(Whole)))
		}
	}
	b.rest("federated", []string{"region", "batch", "prefix", "reserve"})
}

// A Fraction is a part of a limit, in millionths, from 0 to Whole.
type Fraction uint32

// Whole is all of a limit.
const Whole Fraction = 1_000_000

// Of returns that part of a limit, rounded down.
func (f Fraction) Of(limit escrow.Credits) escrow.Credits {
	const whole = escrow.Credits(Whole)
	return limit/whole*escrow.Credits(f) + limit%whole*escrow.Credits(f)/whole
}
