package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/policy"
	"github.com/tkcoord/tkcoord/internal/strategy"
)

// A refund names its charge by the ChargedAt of the charge's decision. Under the policy and each of its further windows, the refund
// goes into the window that contains that time.

// maxChargeLead is by how many ms the time of a charge may be ahead of the cluster clock, which a region only estimates.
const maxChargeLead clock.Millis = 60_000

// isPaid reports whether customers pay for the windows of the limit p, so that a correction must reach the right window or fail.
func (p *policyState) isPaid() bool { return p.Then != "" || p.Cadence.BillingPeriods }

// adjustedWindows has the windows of a key that an AdjustKey changes.
type adjustedWindows struct {
	// open has, for writing, the limits whose current window changes.
	open  []*policyState
	ended []chargedPeriod
}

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
	errFuture := fieldError("charged_at_ms", chargedAt, "the charged_at_ms of the charge's decision, which is not after now, %d", now)
	if chargedAt > now+maxChargeLead {
		return found, errFuture
	}
	for _, q := range p.limitsOf(ops.m.editPolicy) {
		key := ops.keyUnder(q, k)
		switch current := ops.currentWindow(q, key); {
		case q.rate != nil:
			exhausted := strategy.Exhausted(q.resizedRate(key.limit.Size, nil), int64(chargedAt))
			if int64(now) < exhausted.Expires() {
				found.open = append(found.open, q)
			}
		case !q.hasCounter() || q.NeverResets(): // The limit has no window that ends.
			found.open = append(found.open, q)
		case chargedAt >= current.End:
			return adjustedWindows{}, errFuture
		case chargedAt >= current.Start:
			found.open = append(found.open, q)
		default:
			for _, x := range ops.endedPeriodsOf(q, key, now) {
				if x.Start <= chargedAt && chargedAt < x.End {
					found.ended = append(found.ended, chargedPeriod{q, x})
				}
			}
		}
	}
	return found, nil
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
