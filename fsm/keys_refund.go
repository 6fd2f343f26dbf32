package fsm

import (
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/policy"
	"github.com/tkcoord/tkcoord/internal/strategy"
)

// A refund names the window of its charge by the ResetAt of the charge's decision. Under a policy with further windows, that is
// the time of only one limit, and the decision does not say of which. The refund therefore finds the earliest time at which a
// charge with that ResetAt can have been made, and goes only into the windows that had begun by then. If such a window has
// become an ended period, the refund corrects that.

// limitsOfCharge returns those of the limits, a policy and its windows, under which a charge whose decision had resetAt
// still counts. k is the key under the first limit. It fails with ErrUnsupported if the policy's decisions name no window.
func (ops Keys) limitsOfCharge(limits []*policyState, k *resolvedKey, resetAt clock.Millis) (open []*policyState, _ error) {
	now := ops.m.now
	reporting := reportingLimits(limits)
	if err := checkNamesWindows(reporting, resetAt, now); err != nil {
		return nil, err
	}
	earliest, isOfRate := ops.earliestCharge(reporting, k, resetAt)
	// If earliest is in the future, resetAt is the end of a window that was cut short. A rate that is the only limit has no such window.
	hasBegun := earliest <= now
	mayBeOfRate := hasBegun || len(reporting) == 1
	stillCounts := func(p *policyState) bool {
		switch {
		case p.rate != nil:
			return isOfRate && mayBeOfRate && now < resetAt
		case p.NeverResets(): // Its only window never ends.
			return true
		}
		return hasBegun && ops.covers(p, ops.keyUnder(p, k), escrow.Window{Start: earliest, End: resetAt})
	}
	for _, p := range limits {
		if stillCounts(p) {
			open = append(open, p)
		}
	}
	return open, nil
}

// covers reports whether a charge that was made within the given interval counts in the key's current window under the limit p. A
// billing window begins at any time of day. If it began on the first day of the interval, the charge is taken to have followed it.
// Without that assumption, a daily limit would cost a subscriber all refunds of the first day.
func (ops Keys) covers(p *policyState, k *resolvedKey, interval escrow.Window) bool {
	start := ops.currentWindow(p, k).Start
	if p.Cadence.BillingPeriods {
		return start < min(interval.End, interval.Start+dayMillis)
	}
	return start <= interval.Start
}

// presentResetAt returns the ResetAt that a decision for the key k under the policy p would have now, if it had resetAt. The two
// differ if a change of the key's period has moved the end of the decision's window.
func (ops Keys) presentResetAt(p *policyState, k *resolvedKey, resetAt clock.Millis) clock.Millis {
	moved := ops.m.keys.eventsOf(p, k.key, ops.m.now).presentEnd(resetAt)
	namesWindow := func(q *policyState) bool { return ops.startOfWindowEndingAt(q, ops.keyUnder(q, k), resetAt) != Forever }
	if moved == resetAt || slices.ContainsFunc(p.limitsOf(ops.m.lookUpPolicy), namesWindow) {
		return resetAt
	}
	return moved
}

// reportingLimits returns those of the limits, a policy and its windows, whose reset time a decision may have.
func reportingLimits(limits []*policyState) []*policyState {
	return slices.DeleteFunc(slices.Clone(limits), func(p *policyState) bool { return p != limits[0] && limits[0].isTrial(p) })
}

// earliestCharge returns the earliest time at which a charge of k can have been made, or Forever, if its decision had the resetAt of one of
// the reporting limits. isOfRate is true if that limit has no fixed windows.
func (ops Keys) earliestCharge(reporting []*policyState, k *resolvedKey, resetAt clock.Millis) (earliest clock.Millis, isOfRate bool) {
	earliest, now := Forever, ops.m.now
	for _, p := range reporting {
		earliest = min(earliest, ops.startOfWindowEndingAt(p, ops.keyUnder(p, k), resetAt))
	}
	rate := slices.IndexFunc(reporting, func(p *policyState) bool { return p.rate != nil })
	if earliest != Forever || rate < 0 {
		return earliest, false
	}
	// A key in debt may need twice as long as an exhausted one to regain its limit.
	exhausted := strategy.Exhausted(reporting[rate].resizedRate(ops.keyUnder(reporting[rate], k).limit.Size, nil), int64(now))
	return resetAt - 2*(min(clock.Millis(exhausted.Expires()), clock.MaxInstant)-now), true
}

// A chargedPeriod is an ended period of a key under one limit.
type chargedPeriod struct {
	limit *policyState
	PreviousPeriod
}

// endedPeriodsOfCharge returns the ended periods, under the policy p and its windows, in which a charge of k counts whose decision had
// resetAt. It returns none if resetAt is 0.
func (ops Keys) endedPeriodsOfCharge(p *policyState, k *resolvedKey, resetAt clock.Millis) (all []chargedPeriod) {
	if resetAt == 0 {
		return nil
	}
	limits := p.limitsOf(ops.m.editPolicy)
	earliest, _ := ops.earliestCharge(reportingLimits(limits), k, resetAt)
	for _, q := range limits {
		for _, x := range ops.endedPeriodsOf(q, ops.keyUnder(q, k), ops.m.now) {
			if x.Start <= earliest && earliest < resetAt && resetAt <= x.End {
				all = append(all, chargedPeriod{q, x})
			}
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
		_, returned := ops.m.ledgers.correctEndedPeriod(x.limit, []byte(c.Key), periodCorrection{end: x.End, units: -n, isRefund: true})
		res.Amount, res.CorrectedPeriodEnd = max(res.Amount, n), max(res.CorrectedPeriodEnd, x.End)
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
	if from.live && (from.Start == p.recoveredAt || p.Cadence.BillingPeriods) {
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
