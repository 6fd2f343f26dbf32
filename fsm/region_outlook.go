package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/policy"
	"github.com/tkcoord/tkcoord/internal/strategy"
)

// An Outlook says what could pay for a part under a policy of the root if this region were cut off for long.
type Outlook struct {
	// AtHome has each enforced limit of the key, of which the home may admit half. It is empty unless the key is at home here or is
	// being renewed.
	AtHome []Allowance
	// Fallback is nil if the policy has none.
	Fallback *Allowance
	// MayHaveHome is true if the policy and the request let a home decide the part.
	MayHaveHome bool
	// HasEscrow is true if the region has an escrow for the key, which would soon run out.
	HasEscrow bool
}

// An Allowance summarizes a limit that applies to a key in a cut-off region, whatever its strategy is.
type Allowance struct {
	// Policy is the name of the policy, of its further window or of its fallback.
	Policy string
	// Units is how many units the limit admits at once.
	Units escrow.Credits
	// RefillTime is the time in which the limit gives all units back. It is 0 for calendar periods and balances.
	RefillTime clock.Millis
	// IsPaced is true if the units return continuously, and false if the limit counts in windows.
	IsPaced bool
	// IsShared is true if all keys of the policy draw on the same units.
	IsShared bool
}

// OutlookOf returns the Outlook of the part x when the cluster clock shows now. It only reads, like Machine.Test.
func (m *Machine) OutlookOf(x *Part, isReservation bool, now clock.Millis) (o Outlook) {
	p, key := m.lookUpPolicy([]byte(x.Policy)), []byte(x.Key)
	if p == nil {
		return o
	}
	if fallback := p.fallbackOf(m.lookUpPolicy); fallback != nil && (!x.Estimate || fallback.takesEstimates()) {
		requested := x.Requested
		requested.Limit = 0
		o.Fallback = new(fallback.allowanceOf(fallback.limitWithoutRecord(key, requested).Size))
	}
	if isReservation {
		return o
	}
	o.MayHaveHome = m.MayBeHome() && p.mayDelegate() && SuitsHomes(&p.Policy)
	o.HasEscrow = m.regions.findEscrow(escrowKey(nil, p.Name, p.rate != nil, key)) != nil
	if m.homes.findUsable(p, key) == nil && !m.homes.isRenewing(p, key) {
		return o
	}
	for _, limit := range p.limitsOf(m.lookUpPolicy) {
		if p.isTrial(limit) {
			continue
		}
		a := limit.allowanceOf(m.homes.find(p, key).resolveLimit(limit, key, x.Requested, m.HomeTime(now)).Size)
		if limit == p && x.Limit > 0 {
			a.Units = min(a.Units, escrow.Credits(x.Limit))
		}
		o.AtHome = append(o.AtHome, a)
	}
	return o
}

// allowanceOf returns the limit of a key with the given size.
func (p *policyState) allowanceOf(size policy.Size) Allowance {
	a := Allowance{Policy: p.Name, Units: p.UnitsAtOnce(size), RefillTime: p.FixedWindowLength()}
	if p.Kind == policy.FairShare {
		a.Units, a.IsShared = p.Limit, true
	}
	if p.rate != nil {
		a.RefillTime = refillTimeOf(p.resizedRate(size, nil))
		a.IsPaced = p.Rate.Name != strategy.SlidingWindow && p.Rate.Name != strategy.SlidingWindowLog
	}
	return a
}
