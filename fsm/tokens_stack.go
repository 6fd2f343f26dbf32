package fsm

import (
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
)

// A part of a Stack under a token budget is decided like a Debit: it is allowed if any of the budget is
// left, and its whole cost is counted. Parts of several policies that share a meter are all tested before
// any of them is counted, so they cross the budget together, as one debit.

// testPart sets the decision that a part would get, with the Remaining from before the charge. It counts
// nothing, but creates the key's meters, because it cannot predict their room otherwise: a pool is shared
// with other parts, and a policy that has changed its pool needs two meters.
func (e *tokenEngine) testPart(x *stackPart) {
	p := x.policy
	k := e.resolveKey(p, x.key, x.requested, e.m.now)
	x.Decision, x.mayRecallTokens = e.testDebit(&k, escrow.Credits(x.neededUnits()))
	if !p.isOnHold(nil, k.now) && e.m.keys.blockedUntil(p, x.key, k.now) == 0 && e.ensureMeters(&k) != nil {
		p.markOverflow(&x.Decision, k.now)
	}
}

// chargePart counts the tokens of a part if testPart has allowed it, and otherwise counts the refusal.
func (e *tokenEngine) chargePart(x *stackPart) {
	p := x.policy
	if x.Overflow {
		p.Counters.countOverflow(x.Allowed)
	}
	if !x.Allowed {
		p.Counters.refused++
		e.m.keys.shortenRetry(p, &x.locatedKey, x.neededUnits(), &x.Decision, e.m.now)
		return
	}
	k := e.resolveKey(p, x.key, x.requested, e.m.now)
	e.addTokens(&k, escrow.Credits(x.cost))
	if !x.Overflow || p.Overflow() == policy.Sketch {
		e.completeAdmission(&k, &x.Decision)
	}
}
