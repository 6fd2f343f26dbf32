package fsm

import (
	"slices"

	"github.com/tkcoord/tkcoord/policy/strategy"
)

// The counters know nothing of shadow mode (policy.Policy.Shadow and Part.Shadow). They count and deny as usual, and
// charging.report then turns the denial into an admission, which has charged nothing. So no limit is overshot,
// and enforcement can begin at any time with the right counts.
//
// A part in shadow mode is charged if the request is admitted and the part itself fits. It has no effect on the parts of
// any other count, whether or not they are in shadow mode too.

// areInShadow reports whether all parts are in shadow mode.
func areInShadow(parts []requestedPart) bool {
	return !slices.ContainsFunc(parts, func(q requestedPart) bool { return !q.isShadow })
}

// applyShadow makes d an admission if the policy is in shadow mode. It serves the decisions that are not part of a charge.
func (p *policyState) applyShadow(d *strategy.Decision) {
	if p.Shadow {
		d.AdmitInShadow()
	}
}

// isTrial reports whether the window w is in shadow mode although its policy p is enforced.
func (p *policyState) isTrial(w *policyState) bool { return w.Shadow && !p.Shadow }

// joinTrialWindow returns the decision under a policy, given its decision d so far and the decision of a trial window.
// Such a window adds nothing but the reason with which it would have denied the request.
func joinTrialWindow(d, window strategy.Decision) strategy.Decision {
	window.AdmitInShadow()
	return strategy.Combine(strategy.All, []strategy.Decision{d, window}).Decision()
}
