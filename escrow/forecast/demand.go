// Package forecast estimates how many credits a holder should lease, from the requests that the
// holder has seen so far.
//
// Credits expire with their window, so credits that a holder leaves unspent are lost to all
// holders. A holder that can request more later should therefore hold only what it will almost
// certainly use. That is slightly less than its expected demand for the rest of the window when
// credits are scarce, and slightly more when they are plentiful. In inventory theory this is the
// newsvendor problem with reordering.
//
// The estimates do not affect safety and are not part of the replicated state, so they use floating
// point. The package is pure: callers pass readings of their own monotonic clock.
package forecast

import (
	"math"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A Demand estimates one holder's demand for one budget from the totals passed to Observe.
// Observations decay exponentially, with a time constant that the methods call memory. The zero
// Demand has no observations.
type Demand struct {
	// past decays with the time constant memory.
	past decayingSum
	// recent decays with the time constant memory/recentDivisor.
	recent decayingSum
	// at is the time of the latest observation, on the holder's monotonic clock.
	at clock.Nanos
	// total is the total passed to the latest Observe.
	total int64
	// largestRequest is the largest cost passed to ObserveRequest. It decays like past.
	largestRequest float64
}

// A decayingSum accumulates requested credits and the time span, in ns, over which they were
// requested. Both decay at the same rate, so their ratio is the rate of demand.
type decayingSum struct{ credits, span float64 }

// add appends an interval with a constant rate, in credits per ns. lost is the fraction by which
// the earlier sums decay during the interval.
func (f *decayingSum) add(rate, lost, memory float64) {
	counts := memory * lost // the interval's length after its own decay
	f.credits = f.credits*(1-lost) + rate*counts
	f.span = f.span*(1-lost) + counts
}

// These constants control how Observe detects a change in demand, and how far Forecast looks ahead
// after a change.
const (
	// recentDivisor is the ratio of the two time constants. It must be a power of two.
	recentDivisor = 8
	// changeThreshold is the deviation of the recent demand that counts as a change, in standard
	// deviations.
	changeThreshold = 2
	// settledFraction is the fraction of memory that the observations must span before Forecast
	// looks further ahead than that span.
	settledFraction = 0.6
)

// Observe records the total number of credits requested up to now. The total only grows. memory
// is the time constant of the decay, and must be positive.
//
// If the demand in the latest eighth of memory differs from the long-term rate by more than chance
// explains, the older observations are discarded.
func (d *Demand) Observe(now clock.Nanos, total int64, memory clock.Nanos) {
	m := float64(memory)
	if d.past.span == 0 {
		d.at = now - memory // assume no requests before the first observation
	}
	n := float64(max(0, total-d.total))
	if now < d.at || now == d.at && n == 0 {
		return
	}
	dt := float64(max(1, now-d.at))
	lost := decay(dt / m)
	if d.past.span > 0 {
		d.largestRequest *= 1 - lost
	}
	d.past.add(n/dt, lost, m)
	for part := 1; part < recentDivisor; part *= 2 {
		lost *= 2 - lost // the decay for half the time constant
	}
	d.recent.add(n/dt, lost, m/recentDivisor)
	d.at, d.total = now, total
	// usual is the recent demand that the long-term rate predicts. The square root below estimates
	// the standard deviation of the actual recent demand.
	usual := d.rate() * d.recent.span
	if d.past.span > 1.5*d.recent.span &&
		math.Abs(d.recent.credits-usual) > changeThreshold*math.Sqrt(max(1, d.largestRequest/2)*(usual/2+1)) {
		d.past = d.recent
	}
}

// decay returns 1 − e^−x for x >= 0. x is usually small, and then a Taylor series is faster and
// accurate to nine digits.
func decay(x float64) float64 {
	if x > 1.0/64 {
		return -math.Expm1(-x)
	}
	return x - x*x*(1.0/2-x*(1.0/6-x*(1.0/24)))
}

// rate returns the estimated demand in credits per ns.
func (d *Demand) rate() float64 {
	if d.past.span == 0 {
		return 0
	}
	return d.past.credits / d.past.span
}

// ExpectedIn returns the expected demand, in credits, over the given duration at the current rate.
func (d *Demand) ExpectedIn(span clock.Nanos) float64 { return d.rate() * float64(max(0, span)) }

// PerWindow returns the expected demand over a whole window of the given length. It is at least 1
// if any credits were requested. It is 0 if none were, or if length is 0, which means unknown.
func (d *Demand) PerWindow(length clock.Nanos) escrow.Credits {
	if d.past.credits == 0 || length <= 0 {
		return 0
	}
	return max(1, credits(d.ExpectedIn(length)+0.5))
}

// Forecast returns the mean and the standard deviation of the demand, in credits, over rest, the
// remaining time of the window. It looks ahead by at most memory, the time constant passed to
// Observe. After a recent change, the new demand is assumed to last only as long as it has lasted
// so far.
func (d *Demand) Forecast(rest, memory clock.Nanos) (mean, deviation float64) {
	span := min(float64(max(0, rest)), float64(memory))
	if d.past.span < settledFraction*float64(memory) {
		span = min(span, d.past.span)
	}
	mean = d.rate() * span
	// The variance has two terms: requests arrive at random (mean), and the rate is estimated from
	// only past.credits samples (mean²/past.credits). Requests that cost several credits each are
	// fewer, which scales the variance up.
	return mean, math.Sqrt(max(1, d.largestRequest/2) * (mean + mean*mean/max(d.past.credits, 1)))
}

// ObserveRequest records a single request for n credits. It is enough to record the requests for
// which the holder had too few credits.
func (d *Demand) ObserveRequest(n escrow.Credits) {
	d.largestRequest = max(d.largestRequest, float64(n))
}

// credits converts n to Credits, clamped to [0, escrow.MaxCredits].
func credits(n float64) escrow.Credits {
	switch {
	case n >= float64(escrow.MaxCredits):
		return escrow.MaxCredits
	case n > 0:
		return escrow.Credits(n)
	}
	return 0
}
