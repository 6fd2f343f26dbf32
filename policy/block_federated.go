package policy

import (
	"fmt"
	"math"

	"github.com/tkcoord/tkcoord/escrow"
)

// DefaultFederatedBatch is the ThrottleKit contract's default for federated.batch. With this value, a
// node's keys earn their leases as at an edge.
const DefaultFederatedBatch = 16

// federatedBlock describes policies whose checks nodes decide from leased credits, in any region.
var federatedBlock = block{
	names: []string{"federated"},
	read: func(m section, p *Policy, name string) string {
		what := m.readFederatedRate(p)
		m.block(name).readFederated(p)
		return what
	},
	write: func(w *writer, p *Policy) {
		w.block = "federated"
		w.intOr("batch", int64(p.Batch), DefaultFederatedBatch)
		if p.RegionMinimum > 0 {
			w.number("regionMinimum", float64(p.RegionMinimum)/float64(Whole))
		}
	},
	checkStrategy: func(p *Policy) error {
		if p.Strategy != FixedWindow && p.Strategy != SlidingWindow && p.Strategy != Quota {
			return fmt.Errorf("strategy %.40q cannot be federated: it is none of %s, %s, %s",
				string(p.Strategy), FixedWindow, SlidingWindow, Quota)
		}
		return nil
	},
	checkUnset: func(p *Policy) error {
		if p.Batch != 0 {
			return fmt.Errorf("a %v policy has no batch outside of its tier (%d)", p.Kind, p.Batch)
		}
		if p.RegionMinimum != 0 {
			return fmt.Errorf("a %v policy has no guaranteed minimum for regions", p.Kind)
		}
		return nil
	},
	checkFields: func(p *Policy) error {
		if p.Batch < 1 || p.Batch > int(escrow.MaxCredits) {
			return fmt.Errorf("batch %d is outside [1, %d]", p.Batch, escrow.MaxCredits)
		}
		if p.RegionMinimum > Whole {
			return fmt.Errorf("a guaranteed minimum of %d millionths exceeds the limit", p.RegionMinimum)
		}
		return nil
	},
}

// readFederated reads a federated block into p.
func (b section) readFederated(p *Policy) {
	p.Kind = Federated
	if !b.isMap("expected an object: a map with batch") {
		return
	}
	if e := b.find("region"); e != nil && e.node.kind != text {
		b.warnOrReject(e.node.line, b.at.to("region"), "got %v: must be a string", &e.node)
	}
	b.prefix()
	p.Batch = int(b.floor("batch", 1, int64(escrow.MaxCredits), DefaultFederatedBatch))
	if e := b.find("regionMinimum"); e != nil {
		if x, ok := b.numberOf(e); !ok || !(x >= 0 && x <= 1) {
			b.reject(e.node.line, b.at.to("regionMinimum"), "got %v: must be a fraction of the limit, from 0 to 1", &e.node)
		} else {
			p.RegionMinimum = Fraction(math.Round(x * float64(Whole)))
		}
	}
	b.reportUnread("federated", []string{"region", "batch", "prefix", "regionMinimum"})
}

// A Fraction is a part of a limit, in millionths, from 0 to Whole.
type Fraction uint32

// Whole is the Fraction that stands for the entire limit.
const Whole Fraction = 1_000_000

// Of returns the fraction f of limit, rounded down.
func (f Fraction) Of(limit escrow.Credits) escrow.Credits {
	const whole = escrow.Credits(Whole)
	return limit/whole*escrow.Credits(f) + limit%whole*escrow.Credits(f)/whole
}
