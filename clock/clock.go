// Package clock implements the arithmetic of the cluster clock: how far two clocks may drift apart,
// how long a holder may use a lease, and how far a window is extended when the clock steps. The
// package never reads a clock itself.
//
// Two clocks matter. The cluster clock C is the sequence of stamps on the entries of the Raft log,
// and windows are aligned to it. A holder's monotonic clock only measures durations. Wall clocks
// are used only to steer C towards civil time; no guarantee depends on them.
//
// docs/proofs/leases.md proves the lemmas that these functions implement.
//
// This package is not a stable API.
package clock

import "fmt"

// Millis is either an instant on the cluster clock, in Unix milliseconds, or a duration in
// milliseconds. The name of the variable says which. Instants are never negative.
type Millis int64

// Nanos is either a duration or a reading of one process's monotonic clock, in nanoseconds.
// Readings from different processes cannot be compared.
type Nanos int64

// NanosPerMilli converts Millis to Nanos.
const NanosPerMilli = 1_000_000

// MaxInstant is the latest instant that the state machine accepts: the start of the year 10000. The
// bound ensures that adding a duration to an instant cannot overflow.
const MaxInstant Millis = 253_402_300_800_000

// PPM is a rate error in parts per million.
type PPM int64

const million = 1_000_000

// Rates are the assumptions about clock rates under which the guarantees hold. They are fixed when
// the cluster is bootstrapped and are part of the replicated state, because the cluster and all
// holders must use the same values.
type Rates struct {
	// Drift (ρ) bounds how far the rate of any process's monotonic clock may differ from real time.
	// NTP slews a clock by at most 500 ppm. If Drift is too small, more than the limit may be
	// admitted (guarantee G1). Each 500 ppm shortens the usable part of every TTL by 0.1%.
	Drift PPM
	// Slew (σ) bounds how much faster or slower than its monotonic clock a
	// leader may run the cluster clock to follow the voters' wall clocks.
	Slew PPM
}

// DefaultRates returns a Drift and a Slew of 500 ppm each.
func DefaultRates() Rates { return Rates{Drift: 500, Slew: 500} }

// MaxRate bounds Drift and Slew: 30 %, far beyond any working clock.
const MaxRate PPM = 300_000

// Validate returns an error if Drift or Slew is outside [0, MaxRate].
func (r Rates) Validate() error {
	if r.Drift < 0 || r.Drift > MaxRate {
		return fmt.Errorf("drift %d ppm is outside [0, %d]", r.Drift, MaxRate)
	}
	if r.Slew < 0 || r.Slew > MaxRate {
		return fmt.Errorf("slew %d ppm is outside [0, %d]", r.Slew, MaxRate)
	}
	return nil
}

// Widest returns the larger Drift and the larger Slew of r and o. The result is safe if either r or
// o is.
func (r Rates) Widest(o Rates) Rates {
	return Rates{Drift: max(r.Drift, o.Drift), Slew: max(r.Slew, o.Slew)}
}

// Usable returns how long a holder may use a lease with the given TTL: the TTL minus a margin for
// differences in clock rates. The holder measures this duration on its own monotonic clock,
// starting before it sent the request. The result is
//
//	g·ttl, g = (1−ρ) / ((1+σ)(1+ρ))
//
// rounded down, or 0 if ttl <= 0. Until that duration has elapsed, the lease's window has not ended
// on the cluster clock (Lemma 2).
func (r Rates) Usable(ttl Millis) Nanos {
	if ttl <= 0 {
		return 0
	}
	ttl = min(ttl, maxUsable)
	// The full numerator, up to 1e9 ms · 1e6 ns · (1e6)², would overflow. Apply the two factors one
	// after the other, rounding down each time.
	n := int64(ttl) * NanosPerMilli // ≤ 1e15
	n = mulDiv(n, million-int64(r.Drift), million+int64(r.Drift))
	n = mulDiv(n, million, million+int64(r.Slew))
	return Nanos(n)
}

// maxUsable caps the TTL that Usable accepts at about 11 days, far above any configured maximum
// lease TTL. A lease with a longer TTL is used for only this long, which is safe.
const maxUsable Millis = 1_000_000_000

// mulDiv returns ⌊n·num/den⌋ for 0 ≤ n ≤ 1e15, 0 < num ≤ 1e6 and 5e5 ≤ den ≤ 2e6. It divides n by
// den before it multiplies, so that no product overflows.
func mulDiv(n, num, den int64) int64 {
	q, r := n/den, n%den
	return q*num + r*num/den // q·num ≤ 1e15·2, r·num < 4e12
}

// Resolution is the granularity of stamps. A stamp is the cluster clock rounded down to Resolution,
// so the difference between two stamps can exceed the true duration by almost this much. The
// cluster therefore grants ttl = end − stamp − Resolution.
const Resolution Millis = 1

// Stretch returns the new end of a window that has outstanding credits when the cluster clock steps
// from before to after. The window keeps its remaining duration, up to maxLeaseTTL, the maximum TTL
// of its leases:
//
//	end' = max(end, after + min(end − before, maxLeaseTTL))
//
// Without the extension, a step would end windows whose credits holders are still spending. Without
// the bound, every step would extend a monthly quota's window by the full length of the step.
func Stretch(end, before, after, maxLeaseTTL Millis) Millis {
	left := min(end-before, maxLeaseTTL)
	if left <= 0 {
		return end
	}
	return max(end, after+left)
}
