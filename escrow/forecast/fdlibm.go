package forecast

import "math"

// The ThrottleKit contract's results were computed with the exp and log of fdlibm (Sun, 1993). On
// some processors package math uses faster implementations, which occasionally differ in the last
// bit. The ports in this file give the same lease sizes on every platform.
//
// NB: The float64 conversions prevent the compiler from using fused multiply-add.

// ln2High + ln2Low is ln 2. The product of ln2High and a small integer is exact.
const (
	ln2High = 6.93147180369123816490e-01
	ln2Low  = 1.90821492927058770002e-10
)

// exp returns e^x for x <= 700.
func exp(x float64) float64 {
	if x == 1 {
		return math.E
	}
	x = max(x, -1000) // e^-1000 already underflows to 0
	// Reduce the argument: x = k·ln 2 + r, with |r| <= (ln 2)/2.
	k := math.Floor(float64(x*(1/math.Ln2)) + 0.5)
	high, low := x-float64(k*ln2High), float64(k*ln2Low)
	r := high - low
	t := float64(r * r)
	c := r - series(t, 1.66666666666666019037e-01, -2.77777777770155933842e-03, 6.61375632143793436117e-05, -1.65339022054652515390e-06,
		4.13813679705723846039e-08)
	return math.Ldexp(1-((low-float64(r*c)/(2-c))-high), int(k))
}

// log returns the natural logarithm of x >= 1. The result matches fdlibm bit for bit only if x is
// an integer.
func log(x float64) float64 {
	// x = 2^k·(1+f), with 1+f from √½ to √2.
	frac, e := math.Frexp(x)
	nearSqrtHalf := frac > 0.69 && frac < 0.71 // in this range a different formula is more accurate
	if frac < math.Sqrt2/2 {
		frac, e = 2*frac, e-1
	}
	f, k := frac-1, float64(e)
	s := f / (2 + f)
	z := float64(s * s)
	w := float64(z * z)
	even := series(w, 3.999999999940941908e-01, 2.222219843214978396e-01, 1.531383769920937332e-01)
	r := float64(z*(6.666666666666735130e-01+series(w, 2.857142874366239149e-01, 1.818357216161805012e-01, 1.479819860511658591e-01))) +
		even
	if nearSqrtHalf {
		square := float64(0.5 * f * f)
		return float64(k*ln2High) - ((square - (float64(s*(square+r)) + float64(k*ln2Low))) - f)
	}
	return float64(k*ln2High) - ((float64(s*(f-r)) - float64(k*ln2Low)) - f)
}

// series returns c[0]·t + c[1]·t² + …
func series(t float64, c ...float64) (sum float64) {
	for i := len(c) - 1; i >= 0; i-- {
		sum = float64(t * (c[i] + sum))
	}
	return sum
}
