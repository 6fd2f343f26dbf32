package fsm

import (
	"cmp"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A recovered cluster does not know the latest grants of the lost cluster. It therefore puts each
// policy on a recovery hold, for all keys, until none of those grants can still be in use:
//
//   - A budget that counts in windows is held until the window that contains the recovery has
//     ended, and until all leases have expired, which takes at most the policy's maximum lease TTL.
//     In a region, the budgets of the root get no recovery hold. The window of a prepaid balance never ends,
//     so only an operator ends its hold; but see lostBalanceHorizon. The same is true under billing periods,
//     where the lost cluster may have begun or extended the window of any key.
//   - A concurrency limit is held for SlotTTL or, if it also serves permits and shares, for their
//     maximum TTL. Envoy's permits last for the reserveFor of their rule; see policyState.maxPermitTTL.
//   - Under a strategy without windows, every key counts as exhausted until all leases have expired, and
//     refills from then on; see setUsageAfterRecovery.
//
// At a root, the holds count from when the last region has returned its keys; see delegation_recall.go.
//
// A policy on hold denies requests with strategy.ReasonRecovering, and counts only incurred costs and adjustments.
// An operator can end the hold early; see recover_reopen.go.

// lostBalanceHorizon is for how many ms after a recovery a prepaid balance, or a policy with billing periods, that is added may be one
// that the lost cluster had, and is therefore put on hold. That is as long as for a monthly quota. One that is added later counts as new.
const lostBalanceHorizon clock.Millis = 31 * 24 * 3_600_000

// isOnHold reports whether a recovery hold blocks a key at now. b is the key's budget, or nil if it
// has none. A key is exempt while it has a current window that began before the hold and after
// the recovery, because that window was opened in the current generation.
func (p *policyState) isOnHold(b *budget, now clock.Millis) bool {
	if now >= p.notBefore {
		return false
	}
	if b == nil || now >= b.Window().End {
		return true
	}
	start := b.Window().Start
	return start >= p.heldAt || start == p.recoveredAt
}

// hasEndedHoldOf reports whether an operator has ended the recovery hold of p, or those of all policies.
func (m *Machine) hasEndedHoldOf(p *policyState) bool { return p.reopened || m.recovery.Reopened }

// withoutHold returns the policy as it would be at now if it were reopened, for finding the counts of its keys.
func (p *policyState) withoutHold(now clock.Millis) *policyState {
	if now >= p.notBefore {
		return p
	}
	reopened := *p
	reopened.notBefore = now
	return &reopened
}

// resetAfterRecovery resets a policy's record counts and concurrency limit, and starts its recovery
// hold. The recovery has already dropped the records of all keys.
func (m *Machine) resetAfterRecovery(p *policyState) {
	p.Counters.setSums(&counters{})
	p.Counters.states = 0
	m.concurrency.resetLimit(p)
	p.notBefore, p.heldAt, p.reopened = m.now, m.now, false
	p.countingSince = min(p.countingSince, m.now) // The clock may have gone back.
	p.isRestoring, p.restoredShards = false, 0
	m.startHold(p, p.maxSpendTime(m.settings))
	m.setUsageAfterRecovery(p)
}

// maxSpendTime returns an upper bound, in ms, on how long leased credits of the policy may be spent
// after they were granted or renewed.
func (p *policyState) maxSpendTime(s Settings) clock.Millis {
	if p.Cadence.Kind == escrow.Fixed {
		return min(p.maxLeaseTTL(s), p.Cadence.Period)
	}
	return p.maxLeaseTTL(s)
}

// startHold puts a policy on hold until nothing that the lost cluster granted under it can still be
// in use, assuming leases with a TTL of at most maxTTL. It does nothing if the cluster was never
// recovered, or if that time has already passed.
func (m *Machine) startHold(p *policyState, maxTTL clock.Millis) {
	if m.recovery.At == 0 {
		return
	}
	if until := m.holdEnd(p, maxTTL); until > max(p.notBefore, m.now) {
		p.heldAt, p.notBefore = m.now, until
	}
}

// holdEnd returns the time on the cluster clock from which nothing that the lost cluster granted
// under p can be in use, assuming leases with a TTL of at most maxTTL. It returns 0 if the policy
// needs no new hold.
func (m *Machine) holdEnd(p *policyState, maxTTL clock.Millis) clock.Millis {
	r, until := &m.recovery, clock.Millis(0)
	if p.HoldNeedsOperator() && m.now >= r.Began+lostBalanceHorizon {
		return 0
	}
	// An inherited policy needs no hold for its credits, because the root still counts those that
	// it granted to the lost region.
	hasWindows := p.hasLedgers || p.Kind == policy.FairShare
	if hasWindows && !p.inherited && !m.hasEndedHoldOf(p) {
		until = p.latestWindowEnd(r.At)
		if p.homesAwaitedAt != 0 {
			until = max(until, p.latestWindowEnd(p.homesAwaitedAt), p.homesAwaitedAt+holdExtension)
		}
		if p.servesLeases || p.Counter != "" { // Another policy of the pool may have been leased.
			until = max(until, r.Began+maxTTL+clock.Resolution)
		}
	}
	if p.Kind == policy.Concurrency {
		maxTTL := SlotTTL
		if p.Serves(policy.Acquire) {
			maxTTL = max(p.maxPermitTTL(), concurrency.MaxShareTTL)
		}
		until = max(until, r.Began+maxTTL+clock.Resolution)
	}
	return until
}

// rebuildLongestReserveFor recomputes policyState.longestReserveFor, and returns the policies for which it has grown.
func (m *Machine) rebuildLongestReserveFor() (grown []*policyState) {
	byPolicy := make(map[string]clock.Millis)
	for _, d := range cow.All(m.policies) { // any order: only the maximum is kept
		for i := 0; i < len(d.Rules) && !d.deleted; i++ {
			if r := &d.Rules[i]; r.ReserveFor > byPolicy[r.Policy] {
				byPolicy[r.Policy] = r.ReserveFor
			}
		}
	}
	longestOf := func(p *policyState) clock.Millis {
		if p.inherited || !p.takesPermits() { // The root keeps the tickets of its policies.
			return 0
		}
		return byPolicy[p.Name]
	}
	cow.EditIf(m.policies, func(p *policyState) bool { return p.longestReserveFor != longestOf(p) }, func(p *policyState) {
		if longestOf(p) > p.longestReserveFor {
			grown = append(grown, p)
		}
		p.longestReserveFor = longestOf(p)
	})
	return grown
}

// maxPermitTTL returns how long a new ticket under the policy may last, in ms. A recovery hold lasts as long.
func (p *policyState) maxPermitTTL() clock.Millis { return max(MaxTicketTTL, p.longestReserveFor) }

// setUsageAfterRecovery sets the least usage of keys that have no rate state. In a recovered
// cluster, that is the usage of a key that was exhausted at the time of the recovery or, if the lost
// cluster may have leased its units, when the last of those leases expires.
func (m *Machine) setUsageAfterRecovery(p *policyState) {
	p.usageAfterRecovery, p.exhaustedAt, p.recoveredAt = strategy.Summary{}, 0, m.recovery.At
	// After a hold has ended, the keys that have not got their recovered states back yet still count as exhausted.
	isOpen := m.hasEndedHoldOf(p) && !p.isRestoring
	if p.rate == nil || m.recovery.At == 0 || isOpen {
		return
	}
	p.exhaustedAt, p.shardKey = m.recovery.At, m.shardKey()
	if p.servesLeases {
		p.exhaustedAt = min(m.recovery.Began+m.settings.pendingLeaseTTL()+clock.Resolution, clock.MaxInstant)
	}
	if p.homesAwaitedAt != 0 {
		p.exhaustedAt = min(max(p.exhaustedAt, p.homesAwaitedAt+holdExtension), clock.MaxInstant)
	}
	p.usageAfterRecovery = strategy.Exhausted(p.rate, int64(p.exhaustedAt))
}

// extendHolds extends the recovery holds when the cluster clock steps from before to now, so that
// they still outlast the lost cluster's leases. It uses the cluster-wide maximum TTLs, because
// those leases may belong to an earlier cadence.
func (m *Machine) extendHolds(before, now clock.Millis) {
	if m.recovery.At == 0 {
		return
	}
	incurred := m.rates.takeIncurred(before)
	m.recovery.Began += now - before
	cow.EditAll(m.policies, func(p *policyState) {
		maxTTL := max(SlotTTL, MaxTicketTTL, m.settings.MaxLeaseTTL)
		if p.takesPermits() {
			maxTTL = max(maxTTL, MaxReservationTTL+clock.Resolution)
		}
		p.notBefore = clock.Stretch(p.notBefore, before, now, maxTTL)
		m.setUsageAfterRecovery(p)
	})
	m.rates.chargeIncurred(incurred)
}

// recoveryWindow returns the window in which the keys of a policy keep their usage after a recovery
// at now. ok is false if p is nil, or if this cluster counts no ledgers for it.
func (p *policyState) recoveryWindow(now clock.Millis) (w escrow.Window, ok bool) {
	if !p.ownsLedgers() {
		return w, false
	}
	return escrow.Window{Start: now, End: p.latestWindowEnd(now)}, true
}

// Reopens returns when each policy starts to admit requests again after a recovery, sorted by
// policy name. A policy that has neither windows nor slots reopens immediately, and its keys
// replenish from empty.
func (m *Machine) Reopens() []Reopening {
	var all []Reopening
	for _, p := range cow.Sorted(m.policies) {
		if p.deleted {
			continue
		}
		all = append(all, Reopening{Policy: p.Name, At: p.notBefore})
	}
	slices.SortFunc(all, func(a, b Reopening) int { return cmp.Compare(a.Policy, b.Policy) })
	return all
}
