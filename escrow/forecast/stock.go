package forecast

import (
	"math"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A Budget is the state of a budget as its owner reported it.
type Budget struct {
	// Limit is the window's limit, and Left is how many credits can still be granted.
	Limit, Left escrow.Credits
	// Demand is the expected demand of all holders for a whole window. It is not negative.
	Demand escrow.Credits
	// Holders is the number of holders that share the budget. It is not negative.
	Holders int64
}

// Scarce and Plenty are the lowest and the highest result of SafetyFactor.
const (
	Scarce = -1.3 // used when the budget has no spare credits
	Plenty = 3.0
)

// SafetyFactor returns how many standard deviations above its expected demand each holder may hold,
// from Scarce to Plenty. length is the length of the window, rest is its remaining time, and memory
// is the time constant of the demand estimates; see Demand.
//
// If the total demand D is below the limit, the holders share the surplus. The standard deviations
// of n holders add up to √(n·D), so each holder may hold (limit−D)/√(n·D) standard deviations
// extra. The result is somewhat lower than that, which avoids most of the loss from unspent
// credits.
func (b Budget) SafetyFactor(rest, length, memory clock.Nanos) float64 {
	demand := float64(max(b.Demand, 1))
	spare := float64(b.Limit) - demand
	if length > memory {
		// The demand earlier in the window may have been above the current estimate, so also bound
		// the surplus by the credits that can still be granted.
		spare = min(spare, float64(b.Left)-demand*float64(max(0, rest-memory))/float64(length))
	}
	variance := float64(max(b.Holders, 1)) * demand
	if spare > 0 && spare*spare > (Plenty+1)*(Plenty+1)*variance { // the common case
		return Plenty
	}
	x := max(0, spare/math.Sqrt(variance))
	return min(max(x-0.4/(x+0.2), Scarce), Plenty)
}

// Stock returns how many credits the holder should hold: the forecast demand plus factor standard
// deviations. factor usually comes from Budget.SafetyFactor; rest and memory are as in Forecast.
func (d *Demand) Stock(factor float64, rest, memory clock.Nanos) escrow.Credits {
	mean, deviation := d.Forecast(rest, memory)
	return credits(mean + factor*deviation)
}

// TimeToSpend returns how long n credits last at the current rate, capped at maxTime.
func (d *Demand) TimeToSpend(n escrow.Credits, maxTime clock.Nanos) clock.Nanos {
	if float64(n) >= d.ExpectedIn(maxTime) {
		return maxTime
	}
	return clock.Nanos(float64(max(0, n)) / d.rate())
}

// ReorderPoint returns the number of remaining credits at which a holder should request more. lead
// is the time that the response takes to arrive. The result is the expected demand in that time,
// plus the given number of standard deviations.
func (d *Demand) ReorderPoint(lead clock.Nanos, deviations float64) escrow.Credits {
	mean := d.ExpectedIn(lead)
	return credits(mean + deviations*math.Sqrt(mean))
}
