package fsm

import (
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A home keeps the ended periods of each of its keys, and reports the key soon after a calendar window has ended. The root adds
// what it has admitted itself in that window.

// periodReportGrace is for how many ms after the end of a window a report may still have been sent before that end. A home waits
// for twice as long before it reports the window.
const periodReportGrace clock.Millis = 10_000

// windowCosts has the root's real costs for a delegated key in the latest windows that had any, the latest one first.
type windowCosts [1 + keptPeriods]struct {
	end   clock.Millis
	units escrow.Credits
}

// add counts a cost in the window with the given end.
func (c *windowCosts) add(end clock.Millis, cost escrow.Credits) {
	if c[0].end != end {
		*c = windowCosts{{end: end}, c[0], c[1]}
	}
	c[0].units = min(c[0].units+cost, escrow.MaxCredits)
}

// in returns the costs in the window with the given end.
func (c *windowCosts) in(end clock.Millis) escrow.Credits {
	for _, w := range c {
		if w.end == end {
			return w.units
		}
	}
	return 0
}

func appendWindowCosts(b []byte, c *windowCosts) []byte {
	for _, w := range c {
		b = appendNumbers(appendNumbers(b, w.end), w.units)
	}
	return b
}

func (r *reader) windowCosts() (c windowCosts) {
	for i := range c {
		c[i].end, c[i].units = r.millis(), r.credits()
	}
	return c
}

// mergePeriods sets the root's usage of a key in its ended periods to the home's plus the root's own. home must have been advanced.
func (ops delegator) mergePeriods(p *policyState, key []byte, home *homeLimit, own *windowCosts) {
	h := home.periods.at(ops.m.now)
	if h.isEmpty() {
		return
	}
	for i, x := range h.ended {
		if x != nil {
			h.edit(i).Used = min(x.Used+own.in(x.End), escrow.MaxCredits)
		}
	}
	ops.m.ledgers.raisePeriods(p, key, h)
}

// owesPeriodReport reports whether a calendar window of a usable key has ended since the home's latest report.
func (m *Machine) owesPeriodReport(h *heldKey) bool {
	return slices.ContainsFunc(h.limits, func(l homeLimit) bool {
		p := m.lookUpPolicy([]byte(l.policy))
		if p == nil || !p.keepsPeriods() {
			return false
		}
		now := m.HomeTime(m.now) - 2*periodReportGrace
		l.half.advance(p, now)
		dueFor, sinceReport := now-l.window.Start, m.now-h.reportedAt // The instants are on different clocks, so compare durations.
		return dueFor >= 0 && dueFor < sinceReport
	})
}

// awaitsReport reports whether the home of a key may have admitted requests before end that it has not reported. It may run
// concurrently with itself.
func (e *delegationEngine) awaitsReport(p *policyState, key []byte, end clock.Millis) bool {
	d := e.find(p, key)
	return d.isActive() && d.awaitsReport(end)
}

func (d *delegation) awaitsReport(end clock.Millis) bool {
	return d.delegatedAt < end && d.reportedAt < end+periodReportGrace
}

// assumeInEndedPeriods assumes that the lost home of a key has spent its half of each ended period that it has not reported. h is the
// root's half in the key's delegation d.
func (ops delegator) assumeInEndedPeriods(p *policyState, key []byte, d *delegation, h *rootHalf) {
	if !p.keepsPeriods() {
		return
	}
	periods := ops.m.ledgers.periodsOf(p, key, ops.m.now)
	for i, w := range ops.m.ledgers.endedWindowsOf(p, key, &periods, ops.m.now) {
		free := h.ceiling
		if x := periods.ended[i]; x != nil { // The root's own costs were paid from the other half.
			free += x.ToppedUp - (x.Used - h.costs.in(w.End))
		}
		if d.awaitsReport(w.End) && free > 1 {
			ops.m.ledgers.assumeInPeriod(p, key, i, w, free/2)
		}
	}
}
