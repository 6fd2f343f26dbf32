package fsm

import (
	"fmt"
	"maps"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/policy"
	"github.com/tkcoord/tkcoord/internal/strategy"
)

// A prepaid balance is a ledger whose window ends at escrow.NoEnd. The sweep therefore never removes it, its debt lasts until a
// top-up pays it, and its recovery hold lasts until a Reopen. The engines compute with that end like with any other, and it is
// removed from a decision only when the decision is complete.

// completeBalanceDecision removes the times that refer to escrow.NoEnd from d, a decision at now under a prepaid balance. A
// denial that ends sooner, such as one that a settlement may reverse, keeps its reason and its retry time.
func completeBalanceDecision(d *strategy.Decision, now clock.Millis) {
	d.ResetAt = int64(hideNoEnd(clock.Millis(d.ResetAt)))
	if d.Allowed || d.RetryAfter < int64(escrow.NoEnd-now) {
		return
	}
	if d.Reason == strategy.ReasonLimit {
		d.Reason = strategy.ReasonInsufficientBalance
	}
	d.RetryAfter, d.Contract.RetryAfter = 0, blockedRetry
}

// hideNoEnd returns the end of a window, or 0 if the window never ends.
func hideNoEnd(end clock.Millis) clock.Millis {
	if end == escrow.NoEnd {
		return 0
	}
	return end
}

// checkBalanceAdjustment returns an error that wraps ErrUnsupported if p is a prepaid balance, and must not get the adjustment at
// now. end is the end of the key's window.
func (p *policyState) checkBalanceAdjustment(kind AdjustKind, end, now clock.Millis) error {
	switch {
	case !p.IsBalance():
	case kind == Reset:
		return fmt.Errorf("policy: %q is a prepaid balance, so a reset is %w: it would give back all that the key has ever spent; "+
			"refund an amount, or top the key up", p.Name, ErrUnsupported)
	case kind == TopUp && end < escrow.NoEnd:
		return fmt.Errorf("policy: %q has become a prepaid balance, and a top-up is %w for another %d s: it would end with the key's "+
			"last window, which still has leases", p.Name, ErrUnsupported, (end-now+999)/1000)
	}
	return nil
}

// mayLowerBalances reports whether c keeps the counts of a prepaid balance, and may lower the limit of a key.
func (c *plannedChange) mayLowerBalances() bool {
	p, q := c.before, c.after
	if !p.IsBalance() || !c.keepsKeys() || c.forgetsUsage {
		return false
	}
	return q.Limit < p.Limit || !maps.Equal(p.Plans, q.Plans) || !maps.Equal(p.Patterns, q.Patterns)
}

// countLoweredBalances returns UsageEffect.LoweredBalances for a change that may lower balances.
func (m *Machine) countLoweredBalances(c *plannedChange) (lowered int) {
	planned, _ := m.planLimit(c, *c.after)
	before, after := c.before, planned.policy
	requests := []policy.Requested{{}}
	for name, size := range before.Plans { // any order: a key counts once
		if after.Plans[name] != size {
			requests = append(requests, policy.Requested{Plan: name})
		}
	}
	for _, name := range c.keys {
		key := []byte(name)
		getsLess := func(r policy.Requested) bool {
			from, to := m.keys.limitOf(before, key, r, m.now), m.keys.limitOf(after, key, r, m.now)
			return to.credits(after) < from.credits(before)
		}
		if slices.ContainsFunc(requests, getsLess) && m.forgettableUnits(before, key) > 0 {
			lowered++
		}
	}
	return lowered
}
