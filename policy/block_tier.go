package policy

import (
	"errors"
	"fmt"
	"math"
	"strconv"

	"github.com/tkcoord/tkcoord/escrow"
)

// tierBlock describes policies whose checks nodes may decide locally, depending on Tier.Mode.
var tierBlock = block{
	names: []string{"twoTier"},
	read: func(m section, p *Policy, name string) string {
		what := m.readRate(p)
		m.block(name).readTier(p)
		return what
	},
	write: func(w *writer, p *Policy) {
		w.block = "twoTier"
		w.word("mode", string(p.Tier.Mode), string(Leased))
		if p.Tier.Mode == Leased {
			w.int("batch", int64(p.Tier.Batch))
			w.numberOr("lowWater", p.Tier.LowWater, 0)
			w.word("windowCoupled", strconv.FormatBool(p.Tier.WindowCoupled), "false")
			w.intOr("returnIdleAfterMs", int64(p.Tier.ReturnIdleAfter), 0)
		}
		if p.Tier.Sizing != FixedSizes {
			w.word("sizing", string(p.Tier.Sizing), "")
			w.numberOr("orderCost", p.Tier.OrderCost, DefaultOrderCost)
			w.numberOr("strandPenalty", p.Tier.StrandPenalty, DefaultStrandPenalty)
		}
	},
	checkStrategy: checkKnownStrategy,
	checkUnset: func(p *Policy) error {
		if p.Tier != (Tier{}) {
			return fmt.Errorf("a %v policy has no tier", p.Kind)
		}
		return nil
	},
	checkFields: func(p *Policy) error {
		err := p.Tier.validate()
		if p.Tier.Sizing != FixedSizes && !p.UsesLedger() {
			err = errors.Join(err, fmt.Errorf("sizing %.40q: %s", string(p.Tier.Sizing), needsWindows))
		}
		return err
	},
}

var tierKeys = []string{"mode", "batch", "lowWater", "windowCoupled", "returnIdleAfterMs", "sizing", "orderCost", "strandPenalty"}

// These are the defaults of Tier.OrderCost and Tier.StrandPenalty. They are the values with which
// the ThrottleKit contract was evaluated.
const (
	DefaultOrderCost     = 20
	DefaultStrandPenalty = 1
)

const (
	fixedSizes   = "fixed" // how a policy file spells FixedSizes
	needsWindows = "a size is learned from the demand of windows, which only fixedWindow and a quota that is not rolling have"
)

// readTier reads a twoTier block into p.
func (b section) readTier(p *Policy) {
	p.Kind = TwoTier
	if !b.isMap("expected an object: a map with mode and batch") {
		return
	}
	mode, ok := b.choice("mode", string(Leased), "got", []string{string(Leased), string(Strict), string(CachedDeny)})
	p.Tier.Mode = Mode(mode)
	if !ok {
		return
	}
	if p.Tier.Mode == Leased {
		if fixed := b.readSizing(p); fixed && b.find("batch") == nil {
			b.reportMissing("batch", "leased mode requires lease.batch, a number of at least 1")
		}
		p.Tier.Batch = int(b.floor("batch", 1, int64(escrow.MaxCredits), 1))
		p.Tier.LowWater = b.number("lowWater", countRange, 0)
		p.Tier.WindowCoupled = b.boolean("windowCoupled")
		p.Tier.ReturnIdleAfter = escrow.Millis(math.Ceil(b.number("returnIdleAfterMs", idleTimeRange, 0)))
	}
	what := "mode " + mode
	if p.Tier.Mode == Leased {
		// In leased mode the only keys that can be unused are orderCost and strandPenalty, under
		// fixed sizing.
		what = "sizing " + fixedSizes
	}
	b.reportUnread(what, tierKeys)
}

// readSizing reads how the batch size is chosen. It reports whether the size is fixed, in which
// case the batch key is required.
func (b section) readSizing(p *Policy) (fixed bool) {
	word, ok := b.choice("sizing", fixedSizes, "got", []string{fixedSizes, string(EOQ), string(PredictiveEOQ)})
	if !ok || word == fixedSizes {
		return ok
	}
	if e := b.find("sizing"); p.Strategy != "" && !p.UsesLedger() {
		b.reject(e.node.line, b.at.to("sizing"), "got %v: %s", &e.node, needsWindows)
	}
	p.Tier.Sizing = Sizing(word)
	p.Tier.OrderCost = b.number("orderCost", priceRange, DefaultOrderCost)
	p.Tier.StrandPenalty = b.number("strandPenalty", priceRange, DefaultStrandPenalty)
	return false
}

func (t Tier) validate() error {
	if t.Mode == Strict || t.Mode == CachedDeny {
		if t != (Tier{Mode: t.Mode}) {
			return fmt.Errorf("a tier in mode %s has nothing but its mode", t.Mode)
		}
		return nil
	}
	var errs []error
	if t.Mode != Leased {
		errs = append(errs, fmt.Errorf("mode %.40q is none of %s, %s, %s", string(t.Mode), Strict, CachedDeny, Leased))
	}
	if t.Batch < 1 || t.Batch > int(escrow.MaxCredits) {
		errs = append(errs, fmt.Errorf("batch %d is outside [1, %d]", t.Batch, escrow.MaxCredits))
	}
	if !countRange.ok(t.LowWater) {
		errs = append(errs, fmt.Errorf("lowWater %v is outside [0, %d]", t.LowWater, escrow.MaxCredits))
	}
	if t.ReturnIdleAfter < 0 || t.ReturnIdleAfter > escrow.MaxPeriod {
		errs = append(errs, fmt.Errorf("returnIdleAfterMs %d is outside [0, %d]", t.ReturnIdleAfter, escrow.MaxPeriod))
	}
	return errors.Join(append(errs, t.validateSizing())...)
}

func (t Tier) validateSizing() error {
	switch t.Sizing {
	case FixedSizes:
		if t.OrderCost != 0 || t.StrandPenalty != 0 {
			return fmt.Errorf("orderCost %v and strandPenalty %v are for sizing %s and %s",
				t.OrderCost, t.StrandPenalty, EOQ, PredictiveEOQ)
		}
		return nil
	case EOQ, PredictiveEOQ:
		if !priceRange.ok(t.OrderCost) || !priceRange.ok(t.StrandPenalty) {
			return fmt.Errorf("orderCost %v or strandPenalty %v is outside (0, 1e9]", t.OrderCost, t.StrandPenalty)
		}
		return nil
	}
	return fmt.Errorf("sizing %.40q is none of %s, %s, %s", string(t.Sizing), fixedSizes, EOQ, PredictiveEOQ)
}
