package fsm

import (
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A home that is cut off spends its half before the key reaches its limit, so the exact usage would never begin a block under
// blockFor. Such a home therefore counts the key's attempts: the exact usage, plus the costs that it has refused only for its half.
// That is the usage that a central limiter would have, and the request that does not fit it begins the block. The attempts
// never travel to the root, and are the reason for no other denial.

// testAttempts is the stage of a charging that follows homeEngine.applyHalf, for a part that fits the exact usage of its key.
// It sets x.atHome, and denies the part if it must begin a block.
func (c *charging) testAttempts(x *part) {
	// The home forwards a part that exceeds its half, and does so for every such part while the root is reachable.
	isAttempt := !x.isTest() && x.cost != 0
	if !isAttempt || x.atHome == exceedsHalf || !c.m.Parent().Unreachable {
		return
	}
	owner, l, trial := c.parts[x.owner].policy, x.limitAt(x.policy, c.homeNow), *x
	trial.Allowed = true
	if l.attempts != nil && owner.BlockFor > 0 {
		l.exact = *l.attempts
		c.m.homes.testLimit(&trial, &l, c.homeNow)
	}
	// As in hasExceededLimit, a request that has lowered its own limit, or has put an enforced policy into shadow mode, blocks no key.
	isDecidedAsPolicy := x.ownLimit == 0 && (!x.isShadow || owner.Shadow)
	mayBeginBlock := isDecidedAsPolicy && c.homeNow >= x.held.penalty.retryAt
	isOverLimit := !trial.Allowed && trial.Reason == strategy.ReasonLimit
	switch {
	case trial.Allowed && !x.fits():
		x.atHome = lacksOnlyHalf
	case mayBeginBlock && isOverLimit:
		x.atHome = exceedsAttempts
		if x.fits() {
			x.denyForOtherHalf(clock.Millis(trial.RetryAfter), 0)
		}
	}
}

// countRefusals adds the cost of each held part that was not counted to the attempts of its key, if the part would have been counted
// without the halves.
func (c *charging) countRefusals() {
	awaitsRoot := c.needsRoot && c.isAdmitted
	if awaitsRoot || !slices.ContainsFunc(c.parts, func(x part) bool { return x.atHome == lacksOnlyHalf }) {
		return
	}
	wouldPass := func(owner *part) bool {
		return !slices.ContainsFunc(c.parts, func(x part) bool {
			isEnforcedLimit := x.owner == owner.owner && !owner.policy.isTrial(x.policy)
			fitsWithoutHalves := x.fits() || x.atHome == lacksOnlyHalf
			return isEnforcedLimit && !fitsWithoutHalves
		})
	}
	if !c.admits(func(x *part) bool { return x.isShadow || wouldPass(x) }) {
		return
	}
	for i := range c.parts {
		x := &c.parts[i]
		owner := &c.parts[x.owner]
		mayBlock := x.held != nil && owner.policy.BlockFor > 0 && !owner.policy.isTrial(x.policy)
		isRefused := x.cost != 0 && !x.isCounted
		if !mayBlock || !isRefused || !wouldPass(owner) {
			continue
		}
		l := x.held.limitUnder(x.policy)
		l.advance(x.policy, c.homeNow)
		if l.attempts == nil {
			l.attempts = new(l.exact.clone())
		}
		c.m.homes.countAttempt(x, l, c.homeNow)
	}
}

// countAttempt adds the cost of a part to the attempts under the limit l, if those are being counted. l must have been advanced to now.
// If the root is reachable again, countAttempt forgets the attempts instead.
func (e *homeEngine) countAttempt(x *part, l *homeLimit, now clock.Millis) {
	switch {
	case l.attempts == nil:
	case !e.m.Parent().Unreachable:
		l.attempts = nil
	// NB: Merging the entries of a sliding window to save room could begin a block too early.
	case l.attempts.rate.Entries() < minHistory || e.m.bounds.hasRoomForHistory(x.held.policy):
		l.attempts.add(x.policy, &x.limit, x.cost, now)
	}
}

// forgetAttempts makes the attempts under each limit equal to the exact usage again.
func (h *heldKey) forgetAttempts() {
	for i := range h.limits {
		h.limits[i].attempts = nil
	}
}

// appendAttempts appends the attempts under each limit of h.
func appendAttempts(b []byte, h *heldKey) []byte {
	for i := range h.limits {
		attempts := h.limits[i].attempts
		b = appendBool(b, attempts != nil)
		if attempts != nil {
			b = appendUsage(b, attempts)
		}
	}
	return b
}

// attempts reads the attempts under each limit of h.
func (r *reader) attempts(h *heldKey) {
	for i := range h.limits {
		if r.bool() {
			h.limits[i].attempts = new(r.usage())
		}
	}
}
