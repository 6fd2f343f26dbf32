package fsm

import (
	"bytes"
	"cmp"
	"fmt"

	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// This file has the stage of a charging that finds the parts which draw on the same count.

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
