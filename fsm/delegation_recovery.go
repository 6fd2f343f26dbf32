package fsm

import (
	"cmp"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// A recovered root does not know which keys the lost root has delegated, and no delegation expires. A home stops deciding its
// keys when it meets the new generation, and returns them. Until every region has done so or was declared destroyed, the root
// delegates nothing, and its recovery holds begin anew at least every holdExtension.

// holdExtension is the least time, in ms, for which a hold lasts after policyDelegation.homesAwaitedAt.
const holdExtension clock.Millis = 1000

// awaitsHomes reports whether a region may still decide keys that a lost generation of this cluster has delegated.
func (s *state) awaitsHomes() bool {
	return s.recovery.At != 0 && slices.ContainsFunc(s.Regions(), func(r RegionState) bool { return r.MayHoldLostKeys })
}

// beginAwaitingHomes prepares the recovery of a root whose clock will start at the given time. It needs the delegations of the state
// that is being recovered.
func (m *Machine) beginAwaitingHomes(at clock.Millis) {
	m.review, m.holdsExtendedAt = review{}, 0
	hasHomes := m.regions.markLostKeys(m.DelegatedKeys)
	cow.EditAll(m.policies, func(p *policyState) {
		hadHomes := p.homesAwaitedAt != 0 || m.bounds.delegationsOf(cmp.Or(p.WindowOf, p.Name)) > 0
		p.policyDelegation = policyDelegation{}
		if hasHomes && hadHomes { // The policy may no longer be one that delegates.
			p.homesAwaitedAt = at
		}
	})
}

// continueHoldsForHomes extends the holds before they can end.
func (m *Machine) continueHoldsForHomes() {
	if m.now >= m.holdsExtendedAt+holdExtension {
		m.extendHoldsForHomes()
	}
}

// extendHoldsForHomes makes the hold of each policy that may have lost delegations count from now, if the root still waits for
// a region.
func (m *Machine) extendHoldsForHomes() {
	if !m.awaitsHomes() {
		return
	}
	m.holdsExtendedAt = m.now
	var onHold []string
	for name, p := range cow.Sorted(m.policies) {
		owner := m.lookUpPolicy([]byte(p.delegatedName()))
		mayHaveHomes := p.homesAwaitedAt != 0 || (owner != nil && owner.Delegates())
		if p.hasHalves() && mayHaveHomes && !m.hasEndedHoldOf(p) {
			onHold = append(onHold, name)
		}
	}
	// The state of a key with incurred costs includes the usage that the hold has assumed so far, and must follow the hold.
	incurred := m.rates.takeStatesOf(onHold)
	for _, name := range onHold {
		p := m.editPolicy([]byte(name))
		p.homesAwaitedAt = m.now
		p.notBefore = max(p.notBefore, m.holdEnd(p, 0))
		m.setUsageAfterRecovery(p)
	}
	m.rates.chargeIncurred(incurred)
}

// mergeLostKey takes back a key that the lost root has delegated. The key gets the higher of the home's usage and the recovered
// one, from which it continues if its policy is reopened.
func (ops delegator) mergeLostKey(k *DelegatedKey) {
	m, owner := ops.m, ops.m.editPolicy([]byte(k.Policy))
	if owner == nil || !owner.isListed() {
		return
	}
	at := max(m.now, k.chargedAt) // The recovery may have set the clock back.
	for _, p := range owner.limitsOf(m.editPolicy) {
		home := k.limitUnder(p)
		if home == nil || !p.hasHalves() {
			continue
		}
		limit := k.resolveLimit(p, []byte(k.Key), k.requested, at)
		home.advance(p, at)
		ops.mergePeriods(p, []byte(k.Key), home, &windowCosts{})
		ops.raiseUsage(p, ops.resolveAtRoot(p, k.Key, k.requested), home.exact.inUse(p, &limit, at)-home.assumed)
	}
}
