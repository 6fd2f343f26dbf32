package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// This file has the stages of a charging that apply policy.Policy.BlockFor.

// hasExceededLimit reports whether a part is denied because of what its key has used. That is not so if the request has
// lowered its own limit, or if the usage includes a sketch's estimate, for which the counter has given another reason.
func (c *charging) hasExceededLimit(x *part) bool {
	switch p := x.policy; {
	case x.homeFinding == exceedsAttempts:
		return true
	case p.BlockFor == 0 && p.WindowOf == "": // Only beginBlocks needs the result. A window blocks keys by the blockFor of its policy.
		return false
	case x.Reason != strategy.ReasonLimit, x.cost == 0, x.ownLimit > 0, x.room == overflows:
		return false
	case x.isShadow && !p.Shadow: // The block would deny the requests for which the policy is enforced.
		return false
	case p.hasLedgers:
		return x.held != nil || c.m.ledgers.budgetAt(p, x.key, c.now) != nil
	}
	return true
}

// earnsBlock reports whether a decided part under a policy with blockFor must begin a block.
func (c *charging) earnsBlock(x *part) bool {
	// A check whose cost is too large for one window begins no block, even if it exceeds another one. Neither does an incurred cost.
	if x.cause != limitUsedUp {
		return false
	}
	if c.asksToWait {
		return false
	}
	// A home that is cut off denies a key for its half before the key reaches its limit; see testAttempts.
	isDeniedForHalf := x.held != nil && x.Reason == strategy.ReasonLeasedElsewhere
	if x.Reason != strategy.ReasonLimit && !isDeniedForHalf {
		return false
	}
	// An alternative that does not fit is blocked only if the whole request is denied, or would be without shadow mode.
	if !c.isAdmitted {
		return true
	}
	return x.isShadow && !c.admits(func(y *part) bool { return y.passes() })
}

// beginBlocks blocks the keys that have exceeded their limits under a policy with blockFor.
func (c *charging) beginBlocks() {
	for i := range c.parts {
		x := &c.parts[i]
		p := x.policy
		if p.BlockFor == 0 {
			continue
		}
		if x.isCounted && x.Allowed {
			c.forgetBlock(x)
		}
		if !c.earnsBlock(x) {
			continue
		}
		var until clock.Millis
		if x.held != nil {
			until = x.held.blockKey(p, clock.Millis(x.RetryAfter), c.homeNow)
		} else {
			until = c.m.penalties.blockKey(p, x.key, clock.Millis(x.RetryAfter))
		}
		if until == 0 {
			continue
		}
		markBlocked(&x.Decision, strategy.ReasonBlocked, until, c.timeOf(x))
		if p.hasUnspentLeases() { // Holders may have credits from before the policy said blockFor.
			c.m.keyCounterOf(p).limitChanged(p, x.key, &c.m.plainKey(p, x.key).limit)
		}
	}
}

// forgetBlock removes what is left of the ended block of a key that has been admitted; see block.retryAt.
func (c *charging) forgetBlock(x *part) {
	if x.held != nil {
		x.held.penalty.retryAt = x.held.penalty.until
	} else {
		c.m.penalties.liftBlock(x.policy, x.key)
	}
}
