package fsm

import (
	"slices"

	"github.com/tkcoord/tkcoord/strategy"
)

// The engines know nothing of shadow mode (policy.Policy.Shadow). They count and deny as usual, and
// applyShadow then turns the denial into an admission, which has charged nothing. So no limit is overshot,
// and enforcement can begin at any time with the right counts.
//
// In a stack, a limit in shadow mode is charged if the request is admitted and the limit itself allows
// it. It has no effect on any other limit, whether or not that is in shadow mode too.

// applyShadow makes d, the final decision of the policy, an admission if the policy is in shadow mode.
func (p *policyState) applyShadow(d *strategy.Decision) {
	if p.Shadow {
		d.AdmitInShadow()
	}
}

// isTrial reports whether the window w is in shadow mode although its policy p is enforced.
func (p *policyState) isTrial(w *policyState) bool { return w.Shadow && !p.Shadow }

// joinWindow returns the decision under the policy p, given its decision d so far and the decision x of its
// window w. A trial window adds nothing but the reason with which it would have denied the request.
func (p *policyState) joinWindow(d strategy.Decision, w *policyState, x strategy.Decision) strategy.Decision {
	if !p.isTrial(w) {
		return joinDecisions(d, x)
	}
	x.AdmitInShadow()
	return strategy.Combine(strategy.All, []strategy.Decision{d, x}).Decision()
}

// isInShadow reports whether the part's limit is in shadow mode.
func (x *stackPart) isInShadow() bool { return x.policy.Shadow }

// recallForShadowParts recalls the leased credits that the parts in shadow mode of an admitted stack need.
// The stack waits for them only if it has no enforced part. Otherwise a wait would delay the request, and a
// caller that cannot wait would proceed without a charge to the enforced parts.
func recallForShadowParts(m *Machine, parts []stackPart) (wait *Wait) {
	hasEnforced := slices.ContainsFunc(parts, func(x stackPart) bool { return !x.isInShadow() })
	for i := range parts {
		if x := &parts[i]; x.first == i && !x.Allowed && x.isInShadow() && mayNeedRecall(m, x) {
			if w := recallForPart(m, x); wait == nil && !hasEnforced {
				wait = w
			}
		}
	}
	return wait
}
