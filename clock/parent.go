package clock

import "math/bits"

// Most returns how far another cluster's clock can have run, at most, between two stamps of
// one leader that are span apart (Lemma 3):
//
//	⌈(span + Resolution) · (1+σ)(1+ρ) / ((1−σ)(1−ρ))⌉
//
// Steps of the other clock are not included. span is at most MaxInstant; less than 0 is 0.
func (r Rates) Most(span Millis) Millis {
	fast, slow := r.extremes()
	hi, lo := bits.Mul64(uint64(max(0, span)+Resolution), fast)
	q, rest := bits.Div64(hi, lo, slow) // at most 3.5 times the span
	return Millis(q + min(rest, 1))
}

// Least returns how far another cluster's clock has run, at least, between two stamps that are
// span apart, unless that cluster lost time in an election or was down. span is as in Most.
func (r Rates) Least(span Millis) Millis {
	fast, slow := r.extremes()
	hi, lo := bits.Mul64(uint64(max(0, span-Resolution)), slow)
	q, _ := bits.Div64(hi, lo, fast)
	return Millis(q)
}

// extremes returns the highest and the lowest rate of a cluster clock, in parts of a million².
func (r Rates) extremes() (fast, slow uint64) {
	return uint64((million + r.Slew) * (million + r.Drift)), uint64((million - r.Slew) * (million - r.Drift))
}
