package policy

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/escrow"
)

// meterBlock describes policies that count tokens after they were spent.
var meterBlock = block{
	names: []string{string(TokenBudget), string(FleetBudget)},
	read: func(m section, p *Policy, name string) string {
		m.readMeter(p, MeterName(name))
		return "a policy with " + name
	},
	write: func(w *writer, p *Policy) {
		w.block = string(p.Meter)
		w.int("budget", int64(p.Limit))
		if p.Cadence.Kind == escrow.Fixed {
			w.int("windowMs", int64(p.Cadence.Period))
		} else {
			w.word("resetCadence", p.Cadence.Kind.String(), "")
			w.calendar(p.Cadence)
		}
		w.keyBound(p)
		if p.Meter == FleetBudget {
			w.word("prefix", strconv.Quote(p.Pool), strconv.Quote(p.Name))
		}
	},
	checkStrategy: func(p *Policy) error {
		if p.Strategy != "" {
			return fmt.Errorf("a meter has no strategy, this one has %.40q", string(p.Strategy))
		}
		return nil
	},
	checkLimit: (*Policy).checkWindows,
	checkUnset: func(p *Policy) error {
		if p.Meter != "" {
			return fmt.Errorf("a %v policy is not a meter (%.40q)", p.Kind, string(p.Meter))
		}
		if p.Pool != "" {
			return fmt.Errorf("a %v policy has no pool (%.40q)", p.Kind, p.Pool)
		}
		return nil
	},
	checkFields: func(p *Policy) error {
		if p.Meter != TokenBudget && p.Meter != FleetBudget {
			return fmt.Errorf("meter %.40q is neither %s nor %s", string(p.Meter), TokenBudget, FleetBudget)
		}
		if fleet := p.Meter == FleetBudget; fleet != (p.Pool != "") || len(p.Pool) > MaxNameLen || !utf8.ValidString(p.Pool) {
			return fmt.Errorf("a %s has the pool %.40q: want 1 to %d bytes of UTF-8 for a %s, none for a %s",
				p.Meter, p.Pool, MaxNameLen, FleetBudget, TokenBudget)
		}
		if p.Meter == FleetBudget && p.Cadence.BillingDays {
			return errPoolBillingDays
		}
		return nil
	},
}

var errPoolBillingDays = errors.New(
	"billingDays needs a tokenBudget: the policies that share a fleetBudget could give one key different billing days")

// readMeter reads a tokenBudget or fleetBudget block into p.
func (m section) readMeter(p *Policy, name MeterName) {
	b := m.block(string(name))
	p.Kind, p.Meter = Meter, name
	if !b.isMap("expected an object: a map with budget and windowMs") {
		return
	}
	what := string(name)
	switch {
	case b.find("resetCadence") != nil:
		p.Limit = b.credits("budget")
		cadence, ok := b.choice("resetCadence", "", "got", slices.Sorted(maps.Keys(calendarKinds)))
		if !ok {
			return
		}
		what += " with resetCadence " + cadence
		p.Cadence = b.readCalendar(calendarKinds[cadence])
		if e := b.find("windowMs"); e != nil {
			m.reject(e.line, b.at.to("windowMs"), "got %v and resetCadence: keep one of the two", &e.node)
		}
		if name == FleetBudget && p.Cadence.BillingDays {
			m.reject(b.line, b.at, "%v", errPoolBillingDays)
		}
	case b.find("budget") == nil || b.find("windowMs") == nil:
		m.reject(b.line, b.at, "both `budget` and `windowMs` are required: numbers of at least 1")
	default:
		p.Limit = b.credits("budget")
		p.Cadence = escrow.Cadence{Kind: escrow.Fixed, Period: escrow.Millis(b.whole("windowMs", 1, int64(escrow.MaxPeriod), 0))}
	}
	p.MaxKeys = int(b.floor("maxKeys", 1, MaxMaxKeys, int64(p.MaxKeys)))
	p.OnMaxKeys = b.readOverflow(p.OnMaxKeys)
	known := []string{
		"budget", "windowMs", "resetCadence", "timezone", "offsetMinutes", "weekStartsOn", "billingDays", "maxKeys", "onMaxKeys",
	}
	if name == FleetBudget {
		b.prefix()
		known = append(known, "prefix")
	}
	b.readRegionMinimum(p)
	b.reportUnread(what, append(known, "regionMinimum"))
}
