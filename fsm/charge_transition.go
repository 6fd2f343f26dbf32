package fsm

import (
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A policy can begin to count at its owner (policy.Policy.CountsAtOwner) while its keys have leases, escrows or homes. Nothing new
// is granted from then on, and holders and homes give back what they have when they learn of the change. Until a key's credits are
// back, the key is decided as it was before the change, which keeps its limit. Only what depends on the key's exact count has to
// wait: a draw on the balance, and a new billing period. The estimates in the policy's sketch count until their windows end.

// beginCountingAtOwner sets p.leasesAwaitedUntil if p counts at its owner, and its earlier definition, before, did not.
func (m *Machine) beginCountingAtOwner(p *policyState, before *policy.Policy) {
	if p.CountsAtOwner() && !before.CountsAtOwner() && p.hasUnspentLeases() {
		p.leasesAwaitedUntil = m.after(m.settings.SessionIdle)
	}
}

// hasCreditsElsewhere reports whether the count of a key may still change because of a lease or a home from before its policy began
// to count at the owner. It may run concurrently with itself.
func (m *Machine) hasCreditsElsewhere(p *policyState, key []byte, now clock.Millis) bool {
	return m.delegations.isDelegated(p, key) || m.ledgers.awaitsLeases(p, key, now)
}

// awaitCredits is the stage of a charging for a part that does not fit the limit of a policy with a balance. How much the balance
// must pay is unknown while the key has credits elsewhere, so the part waits for them, or is denied with LEASED_ELSEWHERE.
func (c *charging) awaitCredits(x *part) {
	if x.policy.Then == "" || !x.isDeniedByCounter() {
		return
	}
	if !c.m.hasCreditsElsewhere(x.policy, x.key, c.now) {
		if x.Reason == strategy.ReasonLeasedElsewhere { // Those credits never come back.
			x.Reason, x.RetryAfter = strategy.ReasonLimit, x.ResetAt-int64(c.now)
		}
		return
	}
	switch {
	case x.isTest():
	case x.delegation != nil:
		x.returnWait = c.m.delegations.awaitReturn(x.delegation, x.key)
	default:
		x.returnWait = c.m.ledgers.recallForAdjustment(x.policy, x.key)
	}
	x.denyWhileWaiting(c.now)
}

// ErrLeasedElsewhere refuses a change of a key's billing period until the key's leases and its home have come back.
var ErrLeasedElsewhere = errors.New("the key still has leases or a home from before its policy got billingPeriods")

// checkPeriodChange returns an error that wraps ErrLeasedElsewhere if u changes the billing period of a key that still has
// credits elsewhere. Homes and holders count in calendar windows, so their usage could not be assigned to the windows of the period.
func (m *Machine) checkPeriodChange(u *recordEffect) error {
	if len(u.limitsWithNewPeriod(m.lookUpPolicy)) == 0 || !m.hasCreditsElsewhere(u.policy, []byte(u.key), m.now) {
		return nil
	}
	return fmt.Errorf("policy %q, key %q: %w; nothing has changed, so try again in a few seconds",
		u.policy.Name, abbreviate(u.key), ErrLeasedElsewhere)
}
