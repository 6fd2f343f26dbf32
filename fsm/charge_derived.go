package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A part under a policy with several windows is decided together with one part for each derived policy (see
// policy_derived.go), and gets one decision. Such a policy grants no leases.

// addWindows appends one part for each further window of each part.
func (c *charging) addWindows() {
	for i := range len(c.parts) {
		if len(c.parts[i].policy.windows) == 0 {
			continue
		}
		for _, w := range c.parts[i].policy.windowsOf(c.lookUpPolicy) {
			x := c.parts[i]
			x.policy, x.resolvedKey, x.isShadow = w, c.m.resolveForWindow(w, &x.resolvedKey, c.timeOf(&x)), x.isShadow || w.Shadow
			x.ownLimit, x.maxDelay = 0, 0
			x.mustBeCounted = x.mustBeCounted && !c.parts[i].policy.isTrial(w)
			c.parts = append(c.parts, x)
		}
	}
}

// resolveForWindow returns the key k as w, a window of its policy, sees it at now. A plan holds for all windows, but the
// limit in a request replaces only the policy's own.
func (m *Machine) resolveForWindow(w *policyState, k *resolvedKey, now clock.Millis) resolvedKey {
	requested := k.requested
	requested.Limit = 0
	if k.held != nil {
		return resolveHeldKey(k.held, w, k.key, requested, now)
	}
	return m.resolveKey(w, k.key, requested, now)
}

// joinWindows merges the decision of each window into that of the part that owns it. If countsRefusals is true, the denial
// of a window also counts in the statistics of its policy.
func (c *charging) joinWindows(countsRefusals bool) {
	for i := range c.parts {
		x, owner := &c.parts[i], &c.parts[c.parts[i].owner]
		switch {
		case x == owner:
		case owner.policy.isTrial(x.policy):
			owner.Decision = joinTrialWindow(owner.Decision, x.Decision)
		default:
			isFirstDenial := owner.Allowed && !x.Allowed
			if countsRefusals && x.cost > 0 && isFirstDenial {
				owner.policy.Counters.refused++
			}
			isDropped := owner.balance.IsDropped || x.balance.IsDropped
			if x.isIncurred && strategy.Combine(strategy.All, []strategy.Decision{owner.Decision, x.Decision}).Binding == 1 {
				owner.balance = x.balance
			}
			owner.balance.IsDropped = isDropped
			if !x.Allowed && !x.isBlocked() {
				x.Window = x.policy.windowName()
			}
			owner.Decision = joinDecisions(owner.Decision, x.Decision)
			owner.cause = max(owner.cause, x.cause)
		}
	}
}

// joinDecisions returns the decision for a request under two limits. It describes the limit that binds,
// except that a block is reported before any other reason, and Remaining is the lower of the two.
func joinDecisions(a, b strategy.Decision) strategy.Decision {
	d := strategy.Combine(strategy.All, []strategy.Decision{a, b}).Decision()
	for _, x := range [...]*strategy.Decision{&a, &b} {
		switch {
		case x.Allowed || !strategy.PropertiesOf(x.Reason).IsBlock:
		case strategy.PropertiesOf(d.Reason).IsBlock:
		case d.Reason.WaitingNeverHelps(d.RetryAfter != 0):
			d = *x
		default: // The retry must also wait for the other limit.
			d.Reason, d.Contract, d.Window = x.Reason, strategy.Deviation{}, ""
		}
	}
	if least := min(a.Remaining, b.Remaining); least < d.Remaining {
		d.Remaining, d.Contract.Remaining = least, 0
	}
	// The limit with the estimate may have fewer units left than the other one.
	if hasEstimate := a.RemainingIsEstimate || b.RemainingIsEstimate; hasEstimate && d.Remaining > 0 {
		d.RemainingIsEstimate = true
	}
	if !d.Allowed {
		d.Delay = 0
	}
	return d
}

// joinForecasts returns the forecast for a key under two limits. The times of a are 0 if it is a prepaid balance.
func joinForecasts(a, b strategy.Forecast) strategy.Forecast {
	if a.FullAt == 0 && a.SpendableNow <= b.SpendableNow {
		return a
	}
	winsTie := b.SpendableNow == a.SpendableNow && b.NextReplenishAt > a.NextReplenishAt
	if b.SpendableNow < a.SpendableNow || winsTie {
		a, b = b, a
	}
	a.FullAt = max(a.FullAt, b.FullAt)
	return a
}
