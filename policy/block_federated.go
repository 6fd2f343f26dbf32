package policy

import (
	"fmt"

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
		return nil
	},
	checkFields: func(p *Policy) error {
		if p.Batch < 1 || p.Batch > int(escrow.MaxCredits) {
			return fmt.Errorf("batch %d is outside [1, %d]", p.Batch, escrow.MaxCredits)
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
	b.readRegionMinimum(p)
	b.reportUnread("federated", []string{"region", "batch", "prefix", "regionMinimum"})
}
