package frontends

import (
	"cmp"
	"slices"

	"github.com/tkcoord/tkcoord/policy/strategy"
)

// Under a policy with then, count.used and count.reserved have the whole costs, and count.paid says how much of them the balance has
// paid. The reference does not describe late corrections of ended periods, which the model in package fsm covers.

// balanceOf returns the count of the balance on which a subject draws, or nil.
func (r *reference) balanceOf(s subject) *count {
	if limit, _ := r.limitOf(s, s.policy.limits[0]); s.policy.then == nil || s.policy.shadow || limit == unlimited {
		return nil
	}
	return r.key(keyID{s.policy.then, s.key}).counts[0]
}

// creditsOf returns what the balance of a subject would have left if it got back the given units, or 0 if it cannot be spent.
func (r *reference) creditsOf(s subject, returned int64) int64 {
	b := r.balanceOf(s)
	if b == nil || r.blockedUntil(keyID{s.policy.then, s.key}) != 0 {
		return 0
	}
	return max(0, b.left(0)+returned)
}

// left returns what the limit of a count with fixed windows has left. It is negative if the key is in debt.
func (c *count) left(limit int64) int64 {
	return cmp.Or(limit, c.spec.limit) + c.toppedUp - c.used - c.reserved + c.paid
}

// reservedInBalance returns how many of the reserved units a settlement would give back to the balance.
func (c *count) reservedInBalance() int64 { return min(c.reserved, c.returnable) }

// drawn returns what the balance has paid for final costs.
func (c *count) drawn() int64 { return c.paid - c.reservedInBalance() }

// updateLent makes the count of a balance treat what was drawn for open estimates as reserved.
func (r *reference) updateLent(id keyID, b *count) {
	var lent int64
	for other, k := range r.keys {
		if other.policy.then == id.policy && other.key == id.key {
			lent += k.counts[0].reservedInBalance()
		}
	}
	b.used, b.reserved, b.lent = b.used+b.lent-lent, b.reserved-b.lent+lent, lent
}

// split divides the units that have just been added to c between its limit and its balance, or gives back the units if they are
// negative. estimate is how many of them are reserved. It returns by how much the balance has fallen.
func (r *reference) split(s subject, c *count, units, estimate int64) (credits int64) {
	if s.policy.then == nil || c.spec.window != "" {
		return 0
	}
	limit, _ := r.limitOf(s, c.spec)
	switch b := r.balanceOf(s); {
	case units < 0:
		credits = -min(-units, c.returnable)
	case b != nil && b.exists:
		credits = max(0, units-max(0, c.left(limit)+units))
	}
	if credits < units { // The limit has paid.
		c.returnable = min(c.returnable, c.reserved-estimate+c.expired)
	}
	c.paid, c.returnable = c.paid+credits, c.returnable+credits
	r.key(keyID{s.policy.then, s.key}).counts[0].used += credits
	return credits
}

// refundWithBalance is like count.refund under a policy with then, and also returns what the balance has got.
func (r *reference) refundWithBalance(x keyChange, c *count) (units, toBalance int64) {
	if x.action == resetAction {
		units = c.used - c.drawn()
	} else {
		units = min(x.amount, c.used-c.paid+c.returnable)
		toBalance = -r.split(x.subject, c, -units, 0)
	}
	c.used, c.forgiven = c.used-units, c.forgiven+units
	return units, toBalance
}

// testBalances lets the balances cover the trials of one request, each on top of the earlier ones. Crossing trials come last.
func (r *reference) testBalances(trials []*trial) {
	rank := map[bool]int{true: 1}
	ordered := slices.SortedStableFunc(slices.Values(trials), func(a, b *trial) int { return rank[a.isCrossing] - rank[b.isCrossing] })
	taken := map[keyID]int64{}
	for _, t := range ordered {
		id, amount := keyID{cmp.Or(t.policy.then, t.policy), t.key}, t.cost
		limit, _ := r.limitOf(t.subject, t.policy.limits[0])
		switch c := r.key(t.keyID).counts[0]; {
		case r.onHold:
			continue
		case t.policy.isBalance():
			t.byLimit[0] = c.test(r.now(t.policy), limit, t.needed+taken[id])
		case r.balanceOf(t.subject) != nil:
			t.byLimit[0], amount = r.testWithBalance(t, c, limit, taken[id]), max(0, t.cost-c.remaining(r.now(t.policy), limit))
		default:
			continue
		}
		if until := r.blockedUntil(t.keyID); until != 0 {
			t.byLimit[0] = t.byLimit[0].blocked(r.now(t.policy), until)
		}
		if t.byLimit[0].Allowed && !t.isCrossing {
			taken[id] += amount
		}
		t.fits = true
		for i, d := range t.byLimit {
			t.fits = t.fits && (d.Allowed || t.policy.limits[i].trial)
		}
	}
}

// testWithBalance returns the decision of the count c and its balance, of which other parts take the given credits.
func (r *reference) testWithBalance(t *trial, c *count, limit, taken int64) decision {
	now, b := r.now(t.policy), r.balanceOf(t.subject)
	room, credits := c.remaining(now, limit), max(0, r.creditsOf(t.subject, 0)-taken)
	d := decision{Allowed: t.needed <= room+credits, Limit: cmp.Or(limit, c.spec.limit), Remaining: room + r.creditsOf(t.subject, 0)}
	if d.Allowed {
		return d
	}
	wait := int64(forever)
	if t.needed <= d.Limit+credits && c.windowEnd != forever {
		wait = c.windowEnd - now
	}
	if until := r.blockedUntil(keyID{t.policy.then, t.key}); until != 0 && until != forever && t.needed <= room+b.left(0)-taken {
		wait = min(wait, until-now)
	}
	afterSettlements := max(0, c.left(limit)+c.reserved-c.reservedInBalance()) + max(0, r.creditsOf(t.subject, b.reserved)-taken)
	switch {
	case t.needed <= afterSettlements:
		d.Reason, d.RetryAfterMs = reasonReserved, min(wait, strategy.MaxPendingRetry)
	case wait == forever:
		d.Reason = reasonBalance
	default:
		d.Reason, d.RetryAfterMs = reasonLimit, wait
	}
	return d
}

// updateRemaining makes a trial say what its limit and its balance have left after the request.
func (r *reference) updateRemaining(t *trial) {
	dependsOnBalance := t.policy.isBalance() || r.balanceOf(t.subject) != nil
	if dependsOnBalance && !r.onHold && r.blockedUntil(t.keyID) == 0 {
		limit, _ := r.limitOf(t.subject, t.policy.limits[0])
		t.byLimit[0].Remaining = r.key(t.keyID).counts[0].remaining(r.now(t.policy), limit) + r.creditsOf(t.subject, 0)
	}
}
