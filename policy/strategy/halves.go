package strategy

import "math"

// Halves are the states of a key that two sides, its home and the root, have decided separately under a strategy without fixed
// windows. All began as copies of one state. See G11 in docs/proofs/regions.md.
type Halves struct {
	// AtHome and AtRoot have the real costs of one side each. DoubledAtHome and DoubledAtRoot have those costs twice.
	AtHome, AtRoot, DoubledAtHome, DoubledAtRoot *State
	// RootCosts is the sum of the root's real costs.
	RootCosts int64
	// Limit is the most units that either side has admitted at once.
	Limit int64
}

// Merge makes h.AtHome cover the root's costs too, by charging it at now
//
//	min((H + R) / 2 − E, C)
//
// H and R are the units in use under the doubled states, E are those of h.AtHome, and C is h.RootCosts. The real usage is at most
// (H + R) / 2, because it is convex in the costs, and it is at most E + C.
func (h Halves) Merge(by Strategy, now int64) {
	const roundingError = 1e-9
	home, root, exact := Used(by, h.DoubledAtHome, now), Used(by, h.DoubledAtRoot, now), Used(by, h.AtHome, now)
	units := float64((home+root)/2) - exact
	// A strategy that refills caps the debt from incurred costs, and a doubled state reaches that cap at half the cost.
	switch isInDebt := RoundUp(max(home, root)) > h.Limit; {
	case Rate(by) == 0: // A sliding window has no such cap, and counts whole units.
		units = math.Ceil(units - roundingError)
	case isInDebt:
		units = max(units, Used(by, h.AtRoot, now))
	default: // A doubled state may have paid off its capped debt sooner than the real one.
		units = max(units, Used(by, h.AtRoot, now)-exact)
	}
	units = min(units, float64(h.RootCosts))
	if units > 0 {
		by.Consume(h.AtHome, now, units)
	}
}
