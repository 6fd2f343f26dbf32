package fsm

import (
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/policy"
	"github.com/tkcoord/tkcoord/internal/strategy"
)

// A refund names the window of its charge by the ResetAt of the charge's decision. That does not always identify a window. Under a
// policy with further windows, it is the time of only one limit, and the decision does not say of which. Under billing periods, several
// windows may have had the same end. The refund therefore finds all times at which the charge can have been made. An ordinary limit
// gets the refund only if one of its windows contains all those times. A limit for which isPaid is true must not miss a refund, so the
// refund is refused if more than one of its windows can have the charge.

// isPaid reports whether customers pay for the windows of the limit p, so that a correction must reach the right window or fail.
func (p *policyState) isPaid() bool { return p.Then != "" || p.Cadence.BillingPeriods }

// adjustedWindows has the windows of a key that an AdjustKey changes.
type adjustedWindows struct {
	// open has, for writing, the limits whose current window changes.
	open  []*policyState
	ended []chargedPeriod
	// isUnknown is true if no window has had the ResetAt of a refund.
	isUnknown bool
}

// A chargedPeriod is an ended period of a key under one limit.
type chargedPeriod struct {
	limit *policyState
	PreviousPeriod
}

// chargeTimes has the intervals in one of which a charge was made.
type chargeTimes []escrow.Window

func (t chargeTimes) overlap(w escrow.Window) bool {
	return slices.ContainsFunc(t, func(x escrow.Window) bool { return x.Start < w.End && w.Start < x.End })
}

// bounds returns the shortest interval that contains all of t, which must not be empty.
func (t chargeTimes) bounds() escrow.Window {
	all := t[0]
	for _, x := range t {
		all = escrow.Window{Start: min(all.Start, x.Start), End: max(all.End, x.End)}
	}
	return all
}

// windowsOfCharge returns the windows, under the policy p and its further windows, in which the charge counts that c refunds. k is the
// key under p. It fails with ErrUnsupported if c.ResetAt does not say enough about the time of the charge.
func (ops Keys) windowsOfCharge(p *policyState, k *resolvedKey, c *AdjustKey) (found adjustedWindows, _ error) {
	limits, now := p.limitsOf(ops.m.editPolicy), ops.m.now
	reporting := reportingLimits(limits)
	if err := checkNamesWindows(reporting, c.ResetAt, now); err != nil {
		return found, err
	}
	times, isOfRate := ops.timesOfCharge(reporting, k, c.ResetAt)
	if len(times) == 0 {
		return adjustedWindows{isUnknown: true}, nil
	}
	for _, q := range limits {
		switch key := ops.keyUnder(q, k); {
		case q.rate != nil:
			if isOfRate && now < c.ResetAt {
				found.open = append(found.open, q)
			}
		case q.NeverResets(): // Its only window never ends.
			found.open = append(found.open, q)
		case q.isPaid():
			if err := ops.addPaidWindow(&found, q, key, times, escrow.Credits(c.Amount)); err != nil {
				return found, err
			}
		default:
			ops.addWindowAround(&found, q, key, times.bounds())
		}
	}
	return found, nil
}

// addWindowAround adds to found the window of a key under the limit p that contains the interval, if there is one.
func (ops Keys) addWindowAround(found *adjustedWindows, p *policyState, k *resolvedKey, interval escrow.Window) {
	if ops.currentWindow(p, k).Start <= interval.Start {
		found.open = append(found.open, p)
	}
	for _, x := range ops.endedPeriodsOf(p, k, ops.m.now) {
		if x.Start <= interval.Start && interval.End <= x.End {
			found.ended = append(found.ended, chargedPeriod{p, x})
		}
	}
}

// addPaidWindow adds to found the window of a key under the limit p that has a charge of at least amount units, which was made at
// one of the times. It adds none if that window is no longer kept, and fails with ErrUnsupported if several windows can have the charge.
func (ops Keys) addPaidWindow(found *adjustedWindows, p *policyState, k *resolvedKey, times chargeTimes, amount escrow.Credits) error {
	u, ended := ops.m.reservations.usageOf(p, k), ops.endedPeriodsOf(p, k, ops.m.now)
	current := PreviousPeriod{Drawn: u.draws.drawn}
	current.Window, current.Used, current.Forgiven = ops.currentWindow(p, k), u.Used+u.Leased, u.Forgiven+u.draws.refunded
	candidates := slices.DeleteFunc(append(ended[:], current), func(x PreviousPeriod) bool { return !times.overlap(x.Window) })
	for _, least := range [...]escrow.Credits{1, amount} {
		large := slices.DeleteFunc(slices.Clone(candidates), func(x PreviousPeriod) bool { return x.everCounted() < least })
		if len(large) > 0 {
			candidates = large
		}
	}
	mayBeForgotten := times.bounds().Start < ops.keptSince(p, k.key)
	switch {
	case len(candidates) == 0:
	case len(candidates) > 1 || mayBeForgotten:
		return fmt.Errorf("reset_at_ms: the charge may be in more than one window of %q, so this refund is %w: omit reset_at_ms to "+
			"refund into the current window, or pass the end of an ended period from the key's status", p.Name, ErrUnsupported)
	case candidates[0] == current:
		found.open = append(found.open, p)
	default:
		found.ended = append(found.ended, chargedPeriod{p, candidates[0]})
	}
	return nil
}

// everCounted returns how many units may have been charged in the period, including those that were forgiven.
func (x *PreviousPeriod) everCounted() escrow.Credits {
	return x.Used + x.Assumed + x.Unreported + x.Reserved + x.Drawn + x.Forgiven
}

// keptSince returns the time before which a key may have had usage under the limit p in windows that it no longer keeps.
func (ops Keys) keptSince(p *policyState, key []byte) (since clock.Millis) {
	now := ops.m.now
	h := ops.m.ledgers.periodsOf(p, key, now)
	if !p.Cadence.BillingPeriods || h.ended[keptPeriods-1] != nil {
		return ops.m.ledgers.endedWindowsOf(p, key, &h, now)[keptPeriods-1].Start
	}
	for _, move := range ops.movedEndsOf(p, key) { // The schedule does not know the windows before the key's present period.
		if move.to <= now && h.index(func(x *endedPeriod) bool { return x.End == move.to }) < 0 {
			since = max(since, move.to)
		}
	}
	return since
}

// reportingLimits returns those of the limits, a policy and its windows, whose reset time a decision may have.
func reportingLimits(limits []*policyState) []*policyState {
	return slices.DeleteFunc(slices.Clone(limits), func(p *policyState) bool { return p != limits[0] && limits[0].isTrial(p) })
}

// timesOfCharge returns when a charge of k can have been made, if its decision had the resetAt of one of the reporting limits. The
// result is empty if no decision can have had it. isOfRate is true if that limit has no fixed windows.
func (ops Keys) timesOfCharge(reporting []*policyState, k *resolvedKey, resetAt clock.Millis) (times chargeTimes, isOfRate bool) {
	for _, p := range reporting {
		times = append(times, ops.windowsThatHadEnd(p, ops.keyUnder(p, k), resetAt)...)
	}
	rate := slices.IndexFunc(reporting, func(p *policyState) bool { return p.rate != nil })
	if len(times) > 0 {
		return times, false
	}
	if rate >= 0 {
		// A key in debt may need twice as long as an exhausted one to regain its limit.
		p, now := reporting[rate], ops.m.now
		exhausted := strategy.Exhausted(p.resizedRate(ops.keyUnder(p, k).limit.Size, nil), int64(now))
		earliest := resetAt - 2*(min(clock.Millis(exhausted.Expires()), clock.MaxInstant)-now)
		if earliest <= now || len(reporting) == 1 {
			return chargeTimes{{Start: earliest, End: resetAt}}, true
		}
	}
	for _, p := range reporting {
		times = append(times, ops.windowsEndingInSecond(p, ops.keyUnder(p, k), resetAt)...)
	}
	return times, false
}

// windowsThatHadEnd returns the windows of a key under the limit p that have the given end, or had it before a change of the key's
// period. It returns only the last millisecond of a window whose start is no longer known.
func (ops Keys) windowsThatHadEnd(p *policyState, k *resolvedKey, end clock.Millis) (all []escrow.Window) {
	if start := ops.startOfWindowEndingAt(p, k, end); start != Forever {
		all = append(all, escrow.Window{Start: start, End: end})
	}
	for _, move := range ops.movedEndsOf(p, k.key) {
		if move.from == end {
			all = append(all, escrow.Window{Start: min(ops.startOfWindowEndingAt(p, k, move.to), move.to-1), End: move.to})
		}
	}
	return all
}

// windowsEndingInSecond is like windowsThatHadEnd for the ends that a status shows as second. The CLI and the console omit milliseconds.
func (ops Keys) windowsEndingInSecond(p *policyState, k *resolvedKey, second clock.Millis) (all []escrow.Window) {
	ends := []clock.Millis{ops.currentWindow(p, k).End}
	for _, x := range ops.endedPeriodsOf(p, k, ops.m.now) {
		ends = append(ends, x.End)
	}
	for _, move := range ops.movedEndsOf(p, k.key) {
		ends = append(ends, move.from)
	}
	for _, end := range ends {
		if end-end%1000 == second {
			all = append(all, ops.windowsThatHadEnd(p, k, end)...)
		}
	}
	return all
}

// refundEndedPeriods takes the units of the refund c off each of the periods, as far as they were used there, and adds that to res.
func (ops Keys) refundEndedPeriods(periods []chargedPeriod, c *AdjustKey, res *Adjusted) {
	for _, x := range periods {
		n := min(escrow.Credits(c.Amount), x.Used+x.returnable)
		if n == 0 {
			continue
		}
		drawn, returned := ops.m.ledgers.correctEndedPeriod(x.limit, []byte(c.Key), periodCorrection{end: x.End, units: -n, isRefund: true})
		res.Amount, res.CorrectedPeriodEnd = max(res.Amount, n+drawn+returned), max(res.CorrectedPeriodEnd, x.End)
		res.ToBalance += returned
	}
}

// refundableUntil returns until when a repeat of the refund c could reach the same window of the limit p, or 0 without fixed windows.
func (ops Keys) refundableUntil(p *policyState, c *AdjustKey) clock.Millis {
	key := []byte(c.Key)
	end := ops.currentWindow(p, ops.m.plainKey(p, key)).End
	if c.ResetAt == 0 || !p.keepsPeriods() {
		return end
	}
	for range keptPeriods {
		end = min(ops.m.ledgers.scheduleOf(p, key)(end).End, clock.MaxInstant)
	}
	return end
}

// mayHaveLeftLog reports whether p is a sliding window log, and resetAt leaves open whether a charge is still in that log. The
// reset time of such a policy is when the key's oldest entry expires, and the charge expires up to one period later.
func mayHaveLeftLog(p *policyState, resetAt, now clock.Millis) bool {
	if p.Strategy != policy.SlidingWindowLog {
		return false
	}
	return resetAt <= now && now < resetAt+p.usageLifetime(now)
}

// checkNamesWindows returns an error that wraps ErrUnsupported unless resetAt, from a decision under the given limits of one
// policy, says enough about the time of the charge. A limit without fixed windows can report any time, so it must be the shortest.
func checkNamesWindows(limits []*policyState, resetAt, now clock.Millis) error {
	isOnlyBalance := len(limits) == 1 && limits[0].NeverResets()
	if p := limits[0]; !p.hasCounter() || isOnlyBalance {
		return fmt.Errorf("policy: %q has no window that ends, so a refund with reset_at_ms is %w", p.Name, ErrUnsupported)
	}
	if p := limits[0]; len(limits) == 1 && mayHaveLeftLog(p, resetAt, now) {
		return fmt.Errorf("policy: the reset time under %q is that of the key's oldest request, which has left the window. "+
			"The charge may have left it too, so a refund with reset_at_ms is %w: omit it, or use a reservation", p.Name, ErrUnsupported)
	}
	for _, p := range limits {
		isNoLonger := func(q *policyState) bool { return q != p && q.usageLifetime(now) <= p.usageLifetime(now) }
		if p.rate != nil && slices.ContainsFunc(limits, isNoLonger) {
			return fmt.Errorf("policy: a limit of %q other than its shortest has no fixed windows, so a decision does not identify the "+
				"windows of its charge, and a refund with reset_at_ms is %w: omit it, or use a reservation", limits[0].Name, ErrUnsupported)
		}
	}
	return nil
}

// startOfWindowEndingAt returns the start of the key's current or earlier window under the limit p that has the given end, or Forever
// if there is none.
func (ops Keys) startOfWindowEndingAt(p *policyState, k *resolvedKey, end clock.Millis) clock.Millis {
	if p.rate != nil {
		return Forever
	}
	current := ops.currentWindow(p, k)
	if current.End == end {
		return current.Start
	}
	h := ops.m.ledgers.periodsOf(p, k.key, ops.m.now)
	if i := h.index(func(x *endedPeriod) bool { return x.End == end }); i >= 0 {
		return h.ended[i].Start
	}
	if earlier := p.windowAt(k.limit.period, end-1); earlier.End == end && end <= current.Start {
		return earlier.Start
	}
	return Forever
}

// currentWindow returns the window in which a key counts under the limit p, regardless of a recovery hold. It returns zero if the limit
// has no fixed windows.
func (ops Keys) currentWindow(p *policyState, k *resolvedKey) escrow.Window {
	now := ops.m.now
	switch {
	case p.Kind == policy.FairShare:
		return p.Cadence.At(now)
	case !p.hasLedgers:
		return escrow.Window{}
	}
	from := ops.m.ledgers.supplyOf(p.withoutHold(now), k, ops.m.ledgers.budgetOf(p, k.key), now)
	// A ledger starts after its window if it has the usage from before a recovery, or if the window of another key has ended since.
	if p.Cadence.BillingPeriods || (from.live && from.Start == p.recoveredAt) {
		scheduled := min(from.Start, p.windowAt(k.limit.period, from.Start).Start)
		from.Start = max(scheduled, new(ops.m.ledgers.periodsOf(p, k.key, now)).latestEnd())
	}
	return from.Window
}

// keyUnder returns k, a key under a policy, as p sees it, which is that policy or one of its further windows.
func (ops Keys) keyUnder(p *policyState, k *resolvedKey) *resolvedKey {
	if p.WindowOf == "" {
		return k
	}
	return new(ops.m.resolveForWindow(p, k, ops.m.now))
}
