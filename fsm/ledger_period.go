package fsm

import (
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A ledger whose calendar window has ended becomes an ended period of its key when the key opens another window, when the period
// is corrected, or when the sweep removes the ledger. Until then, readers derive the period from the ledger.
// A revoked ledger becomes no period: a change of the policy has forgotten its usage, which may not even be that of a calendar window.

// scheduleOf returns the schedule from which the ended periods of a key get their bounds and their retention. It may run concurrently
// with itself.
func (e *ledgerEngine) scheduleOf(p *policyState, key []byte) schedule {
	if !p.Cadence.BillingPeriods {
		return p.calendarWindow
	}
	period := new(e.m.keys.effectiveRecord(p, key)).period()
	return func(t clock.Millis) escrow.Window { return p.windowAt(period, t) }
}

// periodsWith returns the ended periods of a key at now. b is the key's budget, or nil. periodsWith may run concurrently with itself.
func (e *ledgerEngine) periodsWith(p *policyState, key []byte, b *budget, now clock.Millis) keyPeriods {
	stored := e.m.periods.find(p, key)
	hasEnded := b != nil && now >= b.Window().End
	if !hasEnded || !p.keepsPeriods() || b.isRevoked() {
		return stored.at(now)
	}
	x := endedPeriod{PeriodUsage: b.periodUsage(), allowance: b.allowance()}
	x.setDraws(b.draws())
	isUnused := x.isEmpty() && x.fromBalance == nil
	if end := stored.latestEnd(); (x.End <= end && end <= now) || isUnused { // The period is stored already, or need not be.
		return stored.at(now)
	}
	assumed := b.assumption()
	b.Each(func(h escrow.HolderID, a escrow.Allotment) {
		if a.Unspent() > 0 {
			x.awaited = append(x.awaited, awaitedHolder{h, a, assumed.regions.totalOf(h)})
		}
	})
	for _, h := range assumed.writtenOff { // They can still report, like any other holder.
		if n := h.Unspent(); n > 0 && n <= x.Assumed {
			x.Assumed, x.Unreported, x.awaited = x.Assumed-n, x.Unreported+n, append(x.awaited, h)
		}
	}
	return new(stored.with(x, e.scheduleOf(p, key))).at(now)
}

// periodUsage returns the usage in the window of b.
func (b *budget) periodUsage() PeriodUsage {
	return PeriodUsage{
		Window: b.Window(), Used: b.adjustments().Counted(b.spent()) - b.assumedUnits(),
		Assumed: b.assumedUnits() + b.assumption().released, Unreported: b.Unspent(), Adjustments: b.shownAdjustments(),
	}
}

// usageInPeriod returns the usage that a status shows for x. It may run concurrently with itself.
func (e *ledgerEngine) usageInPeriod(x *endedPeriod) PeriodUsage {
	return x.shownUsage(e.m.sessions.isCurrent)
}

// periodsOf returns the ended periods of a key at now. It may run concurrently with itself.
func (e *ledgerEngine) periodsOf(p *policyState, key []byte, now clock.Millis) keyPeriods {
	return e.periodsWith(p, key, e.budgetOf(p, key), now)
}

// endedWindowsOf returns the windows of h, the ended periods of a key at now, including those in which the key was not used.
func (e *ledgerEngine) endedWindowsOf(p *policyState, key []byte, h *keyPeriods, now clock.Millis) (all [keptPeriods]escrow.Window) {
	windowAt := e.scheduleOf(p, key)
	w := windowAt(now)
	for i, x := range h.ended {
		w = windowAt(max(0, w.Start-1))
		if x != nil {
			w = x.Window
		}
		all[i] = w
	}
	return all
}

// editPeriod calls change with the first ended period of a key for which matches is true, if there is one, and stores the result.
func (e *ledgerEngine) editPeriod(p *policyState, key []byte, matches func(*endedPeriod) bool, change func(*endedPeriod)) {
	h := e.periodsOf(p, key, e.m.now)
	if i := h.index(matches); i >= 0 {
		e.m.journal.watch(p, key)
		change(h.edit(i))
		e.m.periods.store(p, key, h)
	}
}

// A periodCorrection is what a settlement or a refund does to a period that has ended.
type periodCorrection struct {
	// end is the end of the period.
	end clock.Millis
	// units is added to the usage. It is negative for units that are given back.
	units escrow.Credits
	// isRefund is true if the units that are given back count as forgiven.
	isRefund bool
	// payer is the balance that pays for the added units that the period's limit does not cover, or nil. unsettled is the sum of the
	// period's estimates that settlements can still correct.
	payer     *policyState
	unsettled escrow.Credits
}

// correctEndedPeriod applies c to a period of a key. All late settlements and refunds pass through it. The caller must count drawn under
// c.payer. drawn is negative if the period has given up drawn units, and returned is how many of them a balance has got back.
func (e *ledgerEngine) correctEndedPeriod(p *policyState, key []byte, c periodCorrection) (drawn, returned escrow.Credits) {
	var d draws
	e.editPeriod(p, key, func(x *endedPeriod) bool { return x.End == c.end }, func(x *endedPeriod) {
		drawn = e.splitCorrection(x, key, c)
		before := x.Used
		x.Used, d = min(max(0, x.Used+c.units-drawn), escrow.MaxCredits), x.draws()
		if c.isRefund {
			x.Forgiven = min(x.Forgiven+before-x.Used, escrow.MaxCredits)
		}
	})
	if drawn >= 0 {
		return drawn, 0
	}
	e.reportReturn(&d, key)
	return drawn, e.returnToBalance(&d, key, -drawn)
}

// keepEnded stores the usage of a budget whose window has ended, before the budget is removed. p is nil for an orphan.
func (e *ledgerEngine) keepEnded(p *policyState, tableKey string, b *budget) {
	if p != nil && p.keepsPeriods() {
		key := []byte(tableKey[4:])
		e.m.periods.store(p, key, e.periodsWith(p, key, p.withMarks(b), e.m.now))
	}
}

// keepPreviousUntil stores the ended periods of a key whose current window will last until end, which decides how long they are kept.
// b is the key's budget, or nil.
func (e *ledgerEngine) keepPreviousUntil(p *policyState, key []byte, b *budget, end clock.Millis) {
	h := e.periodsWith(p, key, b, e.m.now)
	if !h.isEmpty() {
		h.setCurrentEnd(end, e.scheduleOf(p, key))
	}
	e.m.periods.store(p, key, h)
}

// recordLateReport adds the totals of a lease request for an ended window to its period.
func (e *ledgerEngine) recordLateReport(a *locatedRequest) {
	isAwaited := func(x *endedPeriod) bool { return x.ledgerStart == a.window && len(x.awaited) > 0 }
	e.editPeriod(a.state, a.key, isAwaited, func(x *endedPeriod) { x.addReport(a) })
}

// raisePeriods brings the ended periods of a key up to date with those that the key's home has counted.
func (e *ledgerEngine) raisePeriods(p *policyState, key []byte, reported keyPeriods) {
	e.m.journal.watch(p, key)
	h := e.periodsOf(p, key, e.m.now)
	for i, x := range reported.ended {
		if x == nil {
			continue
		}
		if same := h.index(func(y *endedPeriod) bool { return y.End == x.End }); same >= 0 {
			known := h.edit(same)
			known.Used = max(known.Used, x.Used)
		} else if h.ended[i] == nil || h.ended[i].End < x.End {
			h.ended[i] = x
			h.currentEnd, h.nextEnd = max(h.currentEnd, reported.currentEnd), max(h.nextEnd, reported.nextEnd)
		}
	}
	e.m.periods.store(p, key, h)
}

// assumeInPeriod adds assumed units to the ended period of a key at position i, whose window is w.
func (e *ledgerEngine) assumeInPeriod(p *policyState, key []byte, i int, w escrow.Window, n escrow.Credits) {
	h, windowAt := e.periodsOf(p, key, e.m.now), e.scheduleOf(p, key)
	if h.ended[i] == nil {
		h.ended[i] = &endedPeriod{PeriodUsage: PeriodUsage{Window: w}, ledgerStart: max(0, w.Start)}
		h.ended[i].Start = h.ended[i].ledgerStart
		h.setCurrentEnd(max(h.currentEnd, windowAt(e.m.now).End), windowAt)
	}
	x := h.edit(i)
	x.Assumed = min(x.Assumed+n, escrow.MaxCredits)
	e.m.periods.store(p, key, h)
}

// appendTotals appends the totals of each window of a key that a command can still change, oldest first.
func (e *ledgerEngine) appendTotals(all []WindowTotals, p *policyState, key []byte) []WindowTotals {
	b := e.budgetOf(p, key)
	if p.keepsPeriods() {
		h := e.periodsWith(p, key, b, e.m.now)
		for _, x := range slices.Backward(h.ended[:]) {
			if x != nil {
				all = append(all, WindowTotals{
					Window: x.ledgerStart, WindowEnd: x.End, Used: x.Used, Drawn: x.draws().drawn, ToppedUp: x.ToppedUp,
				})
			}
		}
	}
	if b == nil || e.m.now >= b.Window().End {
		return all
	}
	u := b.periodUsage()
	return append(all, WindowTotals{Window: b.id().start, WindowEnd: u.End, Used: u.Used, Drawn: b.draws().drawn, ToppedUp: u.ToppedUp})
}
