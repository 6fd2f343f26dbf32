package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
)

// maxLeaseTTL returns the maximum lease TTL for new windows of the policy, in ms. The result fits
// in 32 bits.
func (p *policyState) maxLeaseTTL(s Settings) clock.Millis {
	if p.rate != nil {
		return s.pendingLeaseTTL()
	}
	return p.Cadence.MaxLeaseTTL(s.MaxLeaseTTL)
}

// ttl returns the TTL in ms for a lease on the budget that is granted or renewed at now, on the
// cluster clock. It is 0 if the window is revoked or ends within clock.Resolution, and while more
// credits are outstanding than the capacity allows, as after a lowered limit or a debt. Holders
// that receive a TTL of 0 return their unspent credits, and unreachable holders stop spending when
// their leases expire.
func (b *budget) ttl(now clock.Millis) clock.Millis {
	if b.Outstanding() > b.Capacity() {
		return 0
	}
	return b.Window().TTL(now, clock.Millis(b.maxLeaseTTL))
}

// revokeWindows revokes the current windows of the policies with the given IDs. The leases of a
// revoked window are no longer renewed, and the window ends as soon as no holder can spend its
// credits, at the latest after one maximum lease TTL plus clock.Resolution. A window with Fleet
// leases keeps its end, and is revoked only if it belongs to a token budget. revokeWindows visits
// every budget in the table, which is acceptable because revocations are rare.
func (e *ledgerEngine) revokeWindows(ids map[uint32]bool) {
	if len(ids) == 0 {
		return
	}
	isRevocable := func(b *budget) bool { return ids[b.policy] && b.maxLeaseTTL > 0 && e.m.now < b.Window().End }
	e.budgets.EditIf(isRevocable, func(b *budget) {
		if !e.mayHaveFleetLeases(b) {
			b.Shorten(e.revokedWindowEnd(b))
		} else if e.m.owner(b.policy).Kind != policy.Meter {
			// NB: The window has Fleet leases, whose clients were told its end, so it must run to
			// that end.
			return
		}
		// Mark the window as revoked. That includes a window with Fleet leases whose policy has
		// become a token budget, because the token budget must not lease from it.
		b.maxLeaseTTL = 0
	})
	e.budgets.ResetExpiry()
}

// mayHaveFleetLeases reports whether Fleet clients may hold credits of a window that a policy change
// has revoked or made stale. A ledger counts a Fleet lease as untracked credits. If the key had no
// ledger at the time, the sketch has counted the lease, and it is part of the ledger's debt. A policy
// change drops all pages of the sketch that have no Fleet leases, so without a sketch no debt is one.
func (e *ledgerEngine) mayHaveFleetLeases(b *budget) bool {
	return b.Untracked() > 0 || b.debt() > 0 && e.m.sketches.bytes(sketchID(b.policy)) > 0
}

// revokedWindowEnd returns the time, on the cluster clock, by which a window that is being revoked
// can end: now if no holder has unspent credits, and otherwise a time by which all of its leases
// have expired. The result may be later than the window's current end, which then stays.
func (e *ledgerEngine) revokedWindowEnd(b *budget) clock.Millis {
	if !b.HasUnspent() {
		return e.m.now
	}
	return e.m.now + clock.Millis(b.maxLeaseTTL) + clock.Resolution
}

// stretch extends the window when the cluster clock steps from before to after, so that its leases
// keep their remaining lifetime. A revoked window no longer records the TTL of its leases, so it
// keeps its whole remaining duration.
func (b *budget) stretch(before, after clock.Millis) {
	maxTTL := clock.Millis(b.maxLeaseTTL)
	if maxTTL == 0 {
		maxTTL = escrow.MaxPeriod
	}
	b.ExtendWindow(clock.Stretch(b.Window().End, before, after, maxTTL))
}
