package fsm

import (
	"bytes"
	"cmp"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// This file has the stages of a charging that make one part for each count: they merge the requested parts that draw on the same count, and
// add a part for each further window.

// mergeParts sets c.parts to the requested parts of this cluster. It merges those that have the same count and the same
// precedence. If they differ in precedence, each is tested on top of those that precede it.
func (c *charging) mergeParts() error {
	for i := range c.requested {
		q := &c.requested[i]
		if q.isRemote() {
			continue
		}
		q.merged = len(c.parts)
		if err := c.mergeLastPart(q, c.addPart(q)); err != nil {
			return err
		}
	}
	for i := range c.parts {
		for j := range c.parts {
			switch x, y := &c.parts[i], &c.parts[j]; {
			case i == j:
			case x.hasKeyOf(y):
				x.shareCountWith(y)
			case !x.competesInPoolWith(y):
			case x.isAlternative && y.isAlternative:
				return fieldError("parts", fmt.Sprintf("two alternatives for one key of counter %q", x.policy.CounterName()), "at most one")
			case x.precedence() != y.precedence() || j < i:
				x.shareCountWith(y)
			}
		}
	}
	return nil
}

// mergeLastPart merges last, the part that was just added for q, into an earlier one if it can.
func (c *charging) mergeLastPart(q *requestedPart, last *part) error {
	for i := range len(c.parts) - 1 {
		x := &c.parts[i]
		if x.policy == last.policy && x.policy.Kind == policy.FairShare && !x.hasKeyOf(last) {
			// Two tenants cannot be tested independently, because what one may use depends on what the other was charged.
			return fieldError("parts", fmt.Sprintf("two tenants of policy %q", q.policyName), "one for a request")
		}
		if !x.hasKeyOf(last) || x.precedence() != last.precedence() {
			continue
		}
		if x.requested.Plan != last.requested.Plan || (x.requested.Limit == 0) != (last.requested.Limit == 0) {
			return fieldError("parts", fmt.Sprintf("two plans for one key of policy %q", q.policyName), "the same plan in both parts")
		}
		if last.requested.Limit < x.requested.Limit {
			x.resolvedKey = last.resolvedKey
		}
		x.ownLimit = min(cmp.Or(x.ownLimit, last.ownLimit), cmp.Or(last.ownLimit, x.ownLimit)) // 0 means none.
		x.cost, x.estimated, x.isCrossing = x.cost+last.cost, x.estimated+last.estimated, x.isCrossing && last.isCrossing
		x.mustBeCounted = x.mustBeCounted || last.mustBeCounted
		*last = part{}
		q.merged, c.parts = i, c.parts[:len(c.parts)-1]
		return checkAmount("sum of the costs of one key", max(1, x.cost))
	}
	return nil
}

// hasKeyOf reports whether two parts have the same policy and key.
func (x *part) hasKeyOf(y *part) bool { return x.policy == y.policy && bytes.Equal(x.key, y.key) }

// competesInPoolWith reports whether two parts under different policies draw on the same count. Crossing parts do not
// compete, because they cross the limit together.
func (x *part) competesInPoolWith(y *part) bool {
	isSameCount := len(x.policy.members) > 1 && x.policy.id == y.policy.id && bytes.Equal(x.key, y.key)
	return isSameCount && !(x.crosses() && y.crosses())
}

// shareCountWith notes that y, which was not merged with x, draws on the same count.
func (x *part) shareCountWith(y *part) {
	x.sharesCount = true
	if y.precedence() < x.precedence() {
		return
	}
	x.ahead = min(x.ahead+y.cost, strategy.MaxCost)
	if y.isIncurred {
		x.incurredAhead = min(x.incurredAhead+y.cost, strategy.MaxCost)
	}
}

// precedence ranks the parts of one count. An incurred cost is counted in any case, a part in shadow mode must not
// take the room of an enforced one, and an alternative must not take that of a part which the request needs.
func (x *part) precedence() (rank int) {
	for _, takesPrecedence := range [...]bool{x.isIncurred, !x.isShadow, !x.isAlternative} {
		rank *= 2
		if takesPrecedence {
			rank++
		}
	}
	return rank
}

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
