package forecast

import (
	"math"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A Budget is what its owner says about a budget.
type Budget struct {
	Limit, Left escrow.Credits // of the window, and what can still be granted
	Demand      escrow.Credits // of all holders for a whole window, at least 0
	Holders     int64          // at least 0
}

// Bounds of a SafetyFactor.
const (
	Scarce = -1.3 // not more than so is left for anybody
	Plenty = 3.0
)

// SafetyFactor returns how many standard deviations above the expected demand each holder may
// have, from Scarce to Plenty. length is that of the window, and rest what is left of
// it.
//
// If the holders need less than the limit in all, the rest is shared: n holders with a
// demand of D deviate by √(n·D) together, so each may have (limit−D)/√(n·D) deviations
// more. Somewhat less than that avoids most of the loss.
func (b Budget) SafetyFactor(rest, length, memory clock.Nanos) float64 {
	demand := float64(max(b.Demand, 1))
	spare := float64(b.Limit) - demand
	if length > memory { // the demand so far may have been above the average
		spare = min(spare, float64(b.Left)-demand*float64(max(0, rest-memory))/float64(length))
	}
	variance := float64(max(b.Holders, 1)) * demand
	if spare > 0 && spare*spare > (Plenty+1)*(Plenty+1)*variance { // most budgets
		return Plenty
	}
	x := max(0, spare/math.Sqrt(variance))
	return min(max(x-0.4/(x+0.2), Scarce), Plenty)
}

// Stock returns how many credits to hold at a safety factor.
func (d *Demand) Stock(factor float64, rest, memory clock.Nanos) escrow.Credits {
	mean, deviation := d.Ahead(rest, memory)
	return credits(mean + factor*deviation)
}

// Keep returns how many credits a holder keeps when it looks at what it has. That is
// more than Stock, so that credits do not go back and forth.
func (d *Demand) Keep(factor float64, rest, memory clock.Nanos) escrow.Credits {
	mean, deviation := d.Ahead(rest, memory)
	if factor > 0 {
		return credits(2 * (mean + 3*deviation + 1))
	}
	return credits(mean + deviation + 0.5)
}

// Lasts returns for how long n credits last at the present rate, at most longest.
func (d *Demand) Lasts(n escrow.Credits, longest clock.Nanos) clock.Nanos {
	if float64(n) >= d.In(longest) {
		return longest
	}
	return clock.Nanos(float64(max(0, n)) / d.rate())
}

// Reorder returns the number of remaining credits at which a holder should ask for more. lead is how
// long an answer takes. The result is the expected demand in that time, plus the given number of
// standard deviations.
func (d *Demand) Reorder(lead clock.Nanos, deviations float64) escrow.Credits {
	mean := d.In(lead)
	return credits(mean + deviations*math.Sqrt(mean))
}
