// Package forecast says how many credits a holder should have. It learns the
// demand for a budget from what was asked for so far.
//
// Credits end with their window, so what is not spent by then is lost to
// everybody. A holder that can ask again should therefore have what will almost
// surely be used, and not more: while credits are scarce that is a little less than
// the demand that it expects for the rest of the window, and while there are plenty
// it is a little more. In the theory of inventories this is the newsvendor's
// problem, with orders during the day.
//
// What is computed here has no effect on the limit, and is nobody's replicated
// state: the numbers are doubles. The package is pure. Callers pass readings of
// their own clock.
package forecast

import (
	"math"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A Demand is the demand of one holder for one budget, as learned from Learn. The
// older something is, the less it counts. The zero Demand knows nothing.
type Demand struct {
	past   fading // over the memory
	recent fading // over an eighth of it
	at     clock.Nanos
	total  int64   // of the newest Learn
	large  float64 // credits of the largest request that was noted, fading over the memory
}

// A fading sum counts credits and the time in which they were asked for. Both are
// forgotten at the same rate, so that their ratio is the rate of the demand.
type fading struct{ credits, span float64 }

// add counts a time with an even rate, in credits per ns, in which the part lost of all before is forgotten.
func (f *fading) add(rate, lost, memory float64) {
	counts := memory * lost // so much of that time is not forgotten yet
	f.credits = f.credits*(1-lost) + rate*counts
	f.span = f.span*(1-lost) + counts
}

// Thresholds for a change of the demand, see Learn, and for how far a Demand looks
// ahead after one, see Ahead.
const (
	recentPart = 8   // a power of two
	surprise   = 2   // standard deviations
	unsettled  = 0.6 // of the memory
)

// Learn records the total of credits requested so far, including refused requests. The total only
// grows. Without refused requests a budget that is used up would look like one that nobody needs.
// memory is how far back the demand counts, more than 0.
//
// If the newest eighth of the memory is too different from the rest to be chance, the
// rest is forgotten.
func (d *Demand) Learn(now clock.Nanos, total int64, memory clock.Nanos) {
	m := float64(memory)
	if d.past.span == 0 {
		d.at = now - memory // as if nobody had asked before
	}
	n := float64(max(0, total-d.total))
	if now < d.at || now == d.at && n == 0 {
		return
	}
	dt := float64(max(1, now-d.at))
	lost := faded(dt / m)
	if d.past.span > 0 {
		d.large *= 1 - lost
	}
	d.past.add(n/dt, lost, m)
	for part := 1; part < recentPart; part *= 2 {
		lost *= 2 - lost // with half the memory
	}
	d.recent.add(n/dt, lost, m/recentPart)
	d.at, d.total = now, total
	usual := d.rate() * d.recent.span
	if d.past.span > 1.5*d.recent.span && math.Abs(d.recent.credits-usual) > surprise*math.Sqrt(max(1, d.large/2)*(usual/2+1)) {
		d.past = d.recent
	}
}

// faded returns 1 − e^−x for x >= 0. Mostly x is small. Then the series is faster, and right to nine digits.
func faded(x float64) float64 {
	if x > 1.0/64 {
		return -math.Expm1(-x)
	}
	return x - x*x*(1.0/2-x*(1.0/6-x*(1.0/24)))
}

// rate returns the credits per ns.
func (d *Demand) rate() float64 {
	if d.past.span == 0 {
		return 0
	}
	return d.past.credits / d.past.span
}

// In returns the credits that are needed in a span at the present rate.
func (d *Demand) In(span clock.Nanos) float64 { return d.rate() * float64(max(0, span)) }

// Window returns the credits that are needed in a whole window: at least 1 if anything
// was asked for, and 0 otherwise. It is also 0 if length is 0, which means unknown.
func (d *Demand) Window(length clock.Nanos) escrow.Credits {
	if d.past.credits == 0 || length <= 0 {
		return 0
	}
	return max(1, credits(d.In(length)+0.5))
}

// Ahead returns the credits that are needed in the rest of a window, and their
// standard deviation. It looks no further than the memory. A demand that has just
// changed is expected to last as long as it has lasted.
func (d *Demand) Ahead(rest, memory clock.Nanos) (mean, deviation float64) {
	span := min(float64(max(0, rest)), float64(memory))
	if d.past.span < unsettled*float64(memory) {
		span = min(span, d.past.span)
	}
	mean = d.rate() * span
	// Requests come at random, and the rate is known from past.credits. If they take several credits
	// each, there are fewer of them, and the demand is as much more uneven.
	return mean, math.Sqrt(max(1, d.large/2) * (mean + mean*mean/max(d.past.credits, 1)))
}

// Note records that there was a request for n credits at once. It is enough to note those for which
// the credits in hand were too few.
func (d *Demand) Note(n escrow.Credits) { d.large = max(d.large, float64(n)) }

// credits returns n as Credits, within [0, escrow.MaxCredits].
func credits(n float64) escrow.Credits {
	switch {
	case n >= float64(escrow.MaxCredits):
		return escrow.MaxCredits
	case n > 0:
		return escrow.Credits(n)
	}
	return 0
}
