package clock

import "math/bits"

// MaxElapsed returns an upper bound on how far another cluster's clock can advance between two
// stamps of one local leader that are span apart (Lemma 3):
//
//	⌈(span + Resolution) · (1+σ)(1+ρ) / ((1−σ)(1−ρ))⌉
//
// The bound does not include steps of the other clock. span must be at most MaxInstant; a negative
// span counts as 0.
func (r Rates) MaxElapsed(span Millis) Millis {
	fast, slow := r.rateBounds()
	hi, lo := bits.Mul64(uint64(max(0, span)+Resolution), fast)
	q, rest := bits.Div64(hi, lo, slow) // at most 3.5 times the span
	return Millis(q + min(rest, 1))
}

// MinElapsed returns a lower bound on how far another cluster's clock advances between two local
// stamps that are span apart. The bound does not hold if the other cluster lost time in an election
// or was down. span has the same range as in MaxElapsed.
func (r Rates) MinElapsed(span Millis) Millis {
	fast, slow := r.rateBounds()
	hi, lo := bits.Mul64(uint64(max(0, span-Resolution)), slow)
	q, _ := bits.Div64(hi, lo, fast)
	return Millis(q)
}

// rateBounds returns the highest and the lowest possible rate of a cluster clock, in units of
// 1e-12: a clock that runs exactly at real time has the rate 1e12.
func (r Rates) rateBounds() (fast, slow uint64) {
	return uint64((million + r.Slew) * (million + r.Drift)), uint64((million - r.Slew) * (million - r.Drift))
}
