package fsm

import (
	"cmp"
	"slices"

	"github.com/tkcoord/tkcoord/policy/strategy"
)

// This file has the stage of a charging that recalls leases; ledger_recall.go explains recalls.

// mayRecall reports whether a recall could make a tested part fit. An incurred cost cannot wait for that.
func (c *charging) mayRecall(x *part) bool {
	lacksOnlyRoom := x.isDeniedByCounter() && !x.isRefusedByMaxKeys()
	if !lacksOnlyRoom || x.owesCost() || x.held != nil {
		return false
	}
	if x.returnWait != nil {
		return true
	}
	return x.policy.hasUnspentLeases() && c.m.counterOf(x.policy).mayRecall(x, c.now)
}

// overruleDenial makes a part fit that its counter has denied. A part that needs a recall must not be counted.
func (x *part) overruleDenial() {
	x.fit, x.Allowed, x.Reason, x.RetryAfter, x.Contract.RetryAfter = fitsNow, true, strategy.ReasonNone, 0, 0
}

// recallLeases recalls the leased credits that could change the outcome of the request, and returns the first wait.
//
// A request that is admitted waits only if all of its parts are in shadow mode. Otherwise a part in shadow mode would delay
// it, and a caller that cannot wait would proceed without a charge to the enforced parts.
func (c *charging) recallLeases() (wait *Wait) {
	for i := range c.parts {
		x := &c.parts[i]
		switch {
		case x.fit != mayFitAfterRecall || !c.needsRoomFor(x):
		case c.admits(func(y *part) bool { return y.overallFit != doesNotFit || y.isShadow }):
			wait = cmp.Or(wait, x.returnWait, c.m.counterOf(x.policy).recall(x))
		case x.Reason == strategy.ReasonLeasedElsewhere && x.Remaining >= x.need:
			// The request is denied in any case, so the other parts must determine the reason and the retry time.
			x.overruleDenial()
		}
	}
	if wait == nil || !c.canWait {
		return nil
	}
	if c.isAdmitted && !c.isAllInShadow() {
		return nil
	}
	return wait
}

// needsRoomFor reports whether it matters that a part does not fit. A part in shadow mode matters only in an admitted request,
// which it would be charged for. An enforced part matters only in a denied one, unless it is an alternative and another one passes.
func (c *charging) needsRoomFor(x *part) bool {
	if x.isShadow || c.isAdmitted {
		return x.isShadow && c.isAdmitted
	}
	if !x.isAlternative {
		return true
	}
	for i := range c.parts {
		y := &c.parts[i]
		isRequestedAlternative := y.isAlternative && y.owner == i // The other parts are windows.
		isAllowed := y.passes() || y.isShadow
		if isRequestedAlternative && isAllowed {
			return false
		}
	}
	return true
}

// isAllInShadow reports whether all parts of the request that is being decided are in shadow mode.
func (c *charging) isAllInShadow() bool {
	return !slices.ContainsFunc(c.parts, func(x part) bool { return !x.isShadow })
}
