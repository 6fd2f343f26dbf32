package policy

import (
	"math"

	"github.com/tkcoord/tkcoord/escrow"
)

// Leasing says who leases the credits of a policy. The zero value is leasing: auto, under which edges,
// regions and nodes lease the credits of busy keys, unless the policy has a calendar period; see Policy.WhyNotLeased.
type Leasing struct {
	// Never is true if the root's log decides every request. The policy still serves Lease, because holders
	// may have credits from before the setting to return. Never excludes the other fields.
	Never bool
	// ByNodes is true if nodes also decide the checks of throttlekit.v1 from leased credits, and a region decides
	// checks from its escrow. The remaining fields require it.
	ByNodes bool
	// Batch is how many credits a node requests at once, in [0, escrow.MaxCredits]. With a learned Sizing,
	// it is each key's initial size. With 0, keys earn their leases by being busy, and the remaining fields
	// must be zero.
	Batch int
	// LowWater is the number of remaining credits at or below which a node requests more in
	// advance. It is in [0, escrow.MaxCredits]. With 0, a node requests credits when it has spent
	// the last one.
	LowWater float64
	// ReturnIdleAfter is how many ms without a request for a key a node waits before it gives up
	// the key's credits. It is in [0, escrow.MaxPeriod], and 0 means never.
	ReturnIdleAfter escrow.Millis
	// Sizing selects how nodes and edges size their batches. Values other than FixedSizes require the
	// strategy FixedWindow.
	Sizing Sizing
	// OrderCost is the cost of requesting one batch, and StrandPenalty is the cost of one unused
	// credit. Both are in (0, 1e9], or 0 for FixedSizes. A higher OrderCost gives larger and fewer
	// batches.
	OrderCost, StrandPenalty float64
}

// Sizing selects how the size of a batch is chosen.
type Sizing string

const (
	// FixedSizes always uses Leasing.Batch. A policy file spells it "fixed".
	FixedSizes Sizing = ""
	// EOQ learns the economic order quantity of each key from its demand.
	EOQ Sizing = "eoq"
	// PredictiveEOQ is like EOQ, but also uses a prediction of the demand.
	PredictiveEOQ Sizing = "eoq-predicted"
)

// These are the defaults of Leasing.OrderCost and Leasing.StrandPenalty. They are the values with which
// the ThrottleKit contract was evaluated.
const (
	DefaultOrderCost     = 20
	DefaultStrandPenalty = 1
)

const fixedSizes = "fixed" // how a policy file spells FixedSizes

var leasingKeys = []string{"batch", "lowWater", "returnIdleAfter", "sizing", "orderCost", "strandPenalty"}

// readLeasing reads the key leasing, whose value is a word or a map.
func (m section) readLeasing() Leasing {
	e := m.find("leasing")
	if e == nil || e.node.kind != mapping {
		word, _ := m.choice("leasing", "auto", "got", []string{"auto", "never"})
		return Leasing{Never: word == "never"}
	}
	b, l := m.child(e), Leasing{ByNodes: true}
	b.respell(leasingSpelling)
	what := "a block without batch or sizing"
	sizing, ok := b.choice("sizing", fixedSizes, "got", []string{fixedSizes, string(EOQ), string(PredictiveEOQ)})
	if ok && sizing != fixedSizes {
		l.Sizing, l.Batch = Sizing(sizing), 1
		l.OrderCost = b.number("orderCost", priceRange, DefaultOrderCost)
		l.StrandPenalty = b.number("strandPenalty", priceRange, DefaultStrandPenalty)
	}
	if l.Batch > 0 || b.find("batch") != nil {
		what = "sizing " + fixedSizes
		l.Batch = int(b.whole("batch", 1, int64(escrow.MaxCredits), 1))
		l.LowWater = b.number("lowWater", countRange, 0)
		l.ReturnIdleAfter = b.millis("returnIdleAfter", 0, escrow.MaxPeriod, 0)
	}
	if !ok {
		what = ""
	}
	b.reportUnread(what, leasingKeys)
	return l
}

// format returns the value of the key leasing.
func (l Leasing) format() string {
	var w writer
	switch {
	case l.Never:
		return "never"
	case !l.ByNodes:
		return "auto"
	case l.Sizing == FixedSizes:
		w.intOr("batch", int64(l.Batch), 0)
	default:
		w.word("sizing", string(l.Sizing), "")
		w.intOr("batch", int64(l.Batch), 1)
		w.numberOr("orderCost", l.OrderCost, DefaultOrderCost)
		w.numberOr("strandPenalty", l.StrandPenalty, DefaultStrandPenalty)
	}
	w.numberOr("lowWater", l.LowWater, 0)
	w.durationOr("returnIdleAfter", l.ReturnIdleAfter, 0)
	return w.flowMap()
}

// checkLeasing checks Leasing and FleetLeases.
func (p *Policy) checkLeasing(c *checker) {
	const key = "leasing"
	l, reason := p.Leasing, p.WhyNotLeased()
	if reason != "" && p.FleetLeases {
		c.refuse("fleetLeases", "nothing can be leased, because %s: remove it", reason)
	} else {
		c.refuseIf(p.FleetLeases && !p.HasFixedWindows(), "fleetLeases", "needs the strategy fixedWindow: remove it")
	}
	switch {
	case !l.ByNodes && l != Leasing{Never: l.Never}, l.ByNodes && l.Batch == 0 && l != Leasing{ByNodes: true}:
		c.refuse(key, "has settings that need a batch size")
	case l.ByNodes && reason != "":
		c.refuse(key, "nothing can be leased, because %s: remove it", reason)
	case l.Batch < 0 || l.Batch > int(escrow.MaxCredits):
		c.refuse(key, "batch %d is outside [0, %d]", l.Batch, escrow.MaxCredits)
	case math.IsNaN(l.LowWater) || !countRange.ok(l.LowWater):
		c.refuse(key, "lowWater %v is outside [0, %d]", l.LowWater, escrow.MaxCredits)
	case l.ReturnIdleAfter < 0 || l.ReturnIdleAfter > escrow.MaxPeriod:
		c.refuse(key, "returnIdleAfter %d ms is outside [0, %d]", l.ReturnIdleAfter, escrow.MaxPeriod)
	case l.Sizing == FixedSizes:
		c.refuseIf(l.OrderCost != 0 || l.StrandPenalty != 0, key, "orderCost and strandPenalty need a learned size")
	case l.Sizing != EOQ && l.Sizing != PredictiveEOQ:
		c.refuse(key, "sizing %.40q is none of %s, %s, %s", string(l.Sizing), fixedSizes, EOQ, PredictiveEOQ)
	case !priceRange.ok(l.OrderCost) || !priceRange.ok(l.StrandPenalty):
		c.refuse(key, "orderCost %v or strandPenalty %v is outside (0, 1e9]", l.OrderCost, l.StrandPenalty)
	case !p.HasFixedWindows():
		c.refuse(key, "sizing %s learns from the demand of windows, which only fixedWindow has: write a batch instead", l.Sizing)
	}
}
