package frontends

import "maps"

// An adjustment is the result of an operation on a key's count. Its JSON form is that of the HTTP API.
type adjustment struct {
	Amount      int64 `json:"amount"`
	ToBalance   int64 `json:"to_balance"`
	Repeated    bool  `json:"repeated"`
	Revoked     bool  `json:"revoked"`
	WindowEnded bool  `json:"window_ended"`

	CorrectedPeriodEndMs int64 `json:"corrected_period_end_ms"`
}

// addTo adds the fields of a to f, and returns f.
func (a adjustment) addTo(f fields) fields {
	maps.Copy(f, fieldsOf(a))
	return f
}

// A referenceID names a top-up, a refund or a revocation among those of one key.
type referenceID struct {
	action action
	name   string
}

// A referenced is the result of an operation with a reference, and the window in which it was made.
type referenced struct {
	adjustment
	hold
}

// windowName returns the name of the further window that the operation names, or "".
func (c keyChange) windowName() string { return c.policy.limits[c.window].window }

// isPaid reports whether customers pay for the windows of the policy's own limit.
func (p *policySpec) isPaid() bool { return p.then != nil || p.limits[0].billingPeriods }

// guessTimeOfCharge returns the time of the charge that an Envoy refunds with c, or 0 for the current window.
func (r *reference) guessTimeOfCharge(c keyChange) int64 {
	const tenMinutes = 600_000
	count := r.key(c.keyID).counts[0]
	previous := count.ended[0]
	fitsOnlyPrevious := count.used < c.amount && c.amount <= previous.Used
	if c.policy.isPaid() && fitsOnlyPrevious && r.now(c.policy) < previous.EndMs+tenMinutes {
		return previous.EndMs - 1
	}
	return 0
}

// changeOnce is like change, but knows references and the windows of refunds. A refund may name a charge only under a policy with
// one limit. No test lasts long enough for a reference to be forgotten.
func (r *reference) changeOnce(c keyChange) (a adjustment) {
	k, id := r.key(c.keyID), referenceID{c.action, c.reference}
	end := k.counts[0].endOfWindowAt(c.chargedAt)
	switch first, topUp := k.references[id], k.references[referenceID{topUpAction, c.reference}]; {
	case first != nil:
		first.Repeated = true
		return first.adjustment
	case c.action == revokeAction:
		topUp.Revoked, a.WindowEnded = true, topUp.windowEnd != topUp.count.windowEnd
		if !a.WindowEnded {
			a.Amount = topUp.Amount
			topUp.count.toppedUp -= a.Amount
		}
	case c.chargedAt != 0 && end != k.counts[0].windowEnd:
		a.WindowEnded = true
		if u := k.counts[0].endedAt(end); u != nil && u.Used > 0 {
			a.Amount, a.CorrectedPeriodEndMs = min(c.amount, u.Used), u.EndMs
			u.Used, u.Forgiven = u.Used-a.Amount, u.Forgiven+a.Amount
		}
	default:
		a.Amount, a.ToBalance = r.change(c)
	}
	if k.references == nil {
		k.references = make(map[referenceID]*referenced)
	}
	if count := k.counts[c.window]; c.reference != "" {
		k.references[id] = &referenced{a, hold{count: count, windowEnd: count.windowEnd}}
	}
	return a
}
