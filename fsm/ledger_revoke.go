package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
)

// maxLeaseTTL returns the longest lease of the windows that the policy opens. It
// fits in 32 bits.
func (p *policyState) maxLeaseTTL(s Settings) clock.Millis {
	return p.Cadence.MaxLeaseTTL(s.MaxLeaseTTL)
}

// ttl returns for how long holders may spend what they have of the budget. It is 0
// while more is out than a lowered limit allows, and once the window is called in.
// Then holders return what they did not spend, and those that cannot be reached stop
// when their leases end.
func (b *budget) ttl(now clock.Millis) clock.Millis {
	if b.Outstanding() > b.Capacity() {
		return 0
	}
	return b.Window().TTL(now, clock.Millis(b.maxLeaseTTL))
}

// revokeWindows ends the current windows of some policies, given by their ids, as soon as
// nobody may spend credits of them. Their leases are not renewed any more, so that
// takes at most the longest lease of the window. It visits all budgets, which is
// seldom needed.
func (e *ledgerEngine) revokeWindows(ids map[uint32]bool) {
	if len(ids) == 0 {
		return
	}
	concerned := func(b *budget) bool { return ids[b.policy] && b.maxLeaseTTL > 0 && e.m.now < b.Window().End }
	e.budgets.EditIf(concerned, func(b *budget) {
		if b.Untracked() == 0 {
			b.Shorten(e.revokedWindowEnd(b))
		} else if e.m.owner(b.policy).Kind != policy.Meter {
			return // NB: those who reserved credits were told when the window ends
		}
		b.maxLeaseTTL = 0 // a token budget must not lend of it
	})
	e.budgets.ResetExpiry()
}

// revokedWindowEnd returns when a window that is called in ends. That is now if nobody
// holds credits of it.
func (e *ledgerEngine) revokedWindowEnd(b *budget) clock.Millis {
	if !b.HasUnspent() {
		return e.m.now
	}
	return e.m.now + clock.Millis(b.maxLeaseTTL) + clock.Resolution
}

// stretch moves the end of a window when the clock steps, so that holders can
// still use the time that they had left.
func (b *budget) stretch(before, after clock.Millis) {
	maxTTL := clock.Millis(b.maxLeaseTTL)
	if maxTTL == 0 {
		maxTTL = escrow.MaxPeriod
	}
	b.Stretch(clock.Stretch(b.Window().End, before, after, maxTTL))
}
