package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A refund names its charge by the ChargedAt of the charge's decision. Under the policy and each of its further windows, the refund
// goes into the window that contains that time.

// maxChargeLead is by how many ms the time of a charge may be ahead of the cluster clock, which a region only estimates.
const maxChargeLead clock.Millis = 60_000

// adjustedWindows has the windows of a key that an AdjustKey changes.
type adjustedWindows struct {
	// open has, for writing, the limits whose current window changes.
	open  []*policyState
	ended []chargedPeriod
}

func (w *adjustedWindows) isEmpty() bool { return len(w.open)+len(w.ended) == 0 }

// A chargedPeriod is an ended period of a key under one limit.
type chargedPeriod struct {
	limit *policyState
	PreviousPeriod
}

// markCharges gives the decision of each counted part the time by which a refund can name it.
func (c *charging) markCharges() {
	for i := range c.parts {
		x := &c.parts[i]
		switch {
		case !x.isCounted || x.owner != i:
		case x.policy.FallbackOf != "": // The root never learns of the cost, so it has nothing to give back.
		case x.policy.takesPermits():
		case x.room == overflows: // Nothing can be taken out of a sketch.
		case x.policy.HasBillingPeriods():
			x.ChargedAt = int64(c.timeInBillingPeriod(i))
		default:
			x.ChargedAt = int64(c.timeOf(x))
		}
	}
}

// timeInBillingPeriod returns a time that stays within the windows of the counted part with the index owner, even if a later command
// in this millisecond ends the key's period. That is the previous millisecond, unless one of the windows has only just begun.
func (c *charging) timeInBillingPeriod(owner int) clock.Millis {
	for i := range c.parts {
		x := &c.parts[i]
		if x.owner != owner || !x.policy.hasLedgers {
			continue
		}
		if b := c.m.ledgers.budgetOf(x.policy, x.key); b != nil && b.Window().Start == c.now {
			return c.now
		}
	}
	return c.now - 1
}

// windowsOfCharge returns the windows, under the policy p and its further windows, in which a charge of the key k at chargedAt counts.
// It fails with a FieldError if that time has not come yet.
func (ops Keys) windowsOfCharge(p *policyState, k *resolvedKey, chargedAt clock.Millis) (found adjustedWindows, _ error) {
	now := ops.m.now
	isFuture := chargedAt > now+maxChargeLead
	for _, q := range p.limitsOf(ops.m.editPolicy) {
		key := ops.keyUnder(q, k)
		open := ops.refundableTimes(q, key, chargedAt)
		isFuture = isFuture || chargedAt >= open.End
		if chargedAt >= max(open.Start, q.countingSince) {
			found.open = append(found.open, q)
			continue
		}
		for _, x := range ops.endedPeriodsOf(q, key, now) {
			if x.Start <= chargedAt && chargedAt < x.End {
				found.ended = append(found.ended, chargedPeriod{q, x})
			}
		}
	}
	if isFuture {
		const want = "the charged_at_ms of the charge's decision, which is not after now, %s"
		return found, fieldError("charged_at_ms", chargedAt, want, ops.m.describeNow())
	}
	return found, nil
}

// refundableTimes returns an interval that contains chargedAt exactly if a charge of that time counts in the key's current window under
// the limit p. Without fixed windows, a charge counts for as long as the strategy needs to give back a whole limit.
func (ops Keys) refundableTimes(p *policyState, k *resolvedKey, chargedAt clock.Millis) escrow.Window {
	switch now := ops.m.now; {
	case p.rate != nil:
		lifetime := clock.Millis(strategy.Exhausted(p.resizedRate(k.limit.Size, nil), int64(chargedAt)).Expires()) - chargedAt
		return escrow.Window{Start: now - lifetime + 1, End: Forever}
	case !p.hasCounter() || p.NeverResets():
		return escrow.Window{End: Forever}
	}
	return ops.currentWindow(p, k)
}

// guessTimeOfCharge returns the time of the charge that an Envoy refunds with c, or 0 for the current windows. An Envoy cannot name that
// time. If a paid period has just ended, and the refund fits only that period, the customer must not lose it.
func (ops Keys) guessTimeOfCharge(p *policyState, k *resolvedKey, c *AdjustKey) clock.Millis {
	if !c.ByEnvoy || !p.isPaid() {
		return 0
	}
	amount, current, previous := escrow.Credits(c.Amount), ops.m.reservations.usageOf(p, k), ops.endedPeriodsOf(p, k, ops.m.now)[0]
	fitsOnlyPrevious := current.Used+current.draws.returnable < amount && amount <= previous.refundable()
	if fitsOnlyPrevious && ops.m.now < previous.End+ReservationRetention {
		return previous.End - 1
	}
	return 0
}

// refundable returns how many units refunds can take off the period.
func (x *PreviousPeriod) refundable() escrow.Credits { return x.Used + x.returnable }

// awaitLateReports returns a wait if the refund c depends on what holders have yet to report for one of the periods. Their leases have
// ended, so they report without a recall.
func (ops Keys) awaitLateReports(periods []chargedPeriod, c *AdjustKey) *Wait {
	for _, x := range periods {
		if x.Unreported > 0 && c.needsReports(x.refundable()) {
			return x.limit.newWait([]byte(c.Key), escrow.MaxCredits, ops.m.now+escrow.RecallTimeout, false)
		}
	}
	return nil
}

// refundEndedPeriods takes the units of the refund c off each of the periods, as far as they were used there, and adds that to res.
func (ops Keys) refundEndedPeriods(periods []chargedPeriod, c *AdjustKey, res *Adjusted) {
	for _, x := range periods {
		n := min(escrow.Credits(c.Amount), x.refundable())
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
	if c.ChargedAt == 0 || !p.keepsPeriods() {
		return end
	}
	for range keptPeriods {
		end = min(ops.m.ledgers.scheduleOf(p, key)(end).End, clock.MaxInstant)
	}
	return end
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
