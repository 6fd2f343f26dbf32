package policy

import (
	"math"
	"math/big"
	"regexp"
	"strconv"

	"github.com/tkcoord/tkcoord/escrow"
)

// maxNumeral is the maximum length, in bytes, of a decimal number that exactMillis accepts.
const maxNumeral = 40

var (
	numeral      = regexp.MustCompile(`^-?\d+(\.\d+)?([eE][+-]?\d+)?$`)
	durationText = regexp.MustCompile(`^\s*(\d+(?:\.\d+)?)\s*(ms|s|m|h|d)?\s*$`)
	hugeExp      = regexp.MustCompile(`[eE][+-]?\d{4,}$`)
	leadingZero  = regexp.MustCompile(`^-?0\d`)
)

// units lists the units of a duration, from the longest to the shortest.
var units = []struct {
	name string
	ms   escrow.Millis
}{{"d", 86_400_000}, {"h", 3_600_000}, {"m", 60_000}, {"s", 1000}, {"ms", 1}}

// plainNumber parses a decimal number to the nearest float64. It returns false if s is malformed or
// the result is not finite.
func plainNumber(s string) (float64, bool) {
	x, err := strconv.ParseFloat(s, 64)
	return x, err == nil && numeral.MatchString(s) && !math.IsInf(x, 0)
}

// splitDuration splits a duration such as "1.5m" into its decimal number and the length of its unit
// in ms.
func splitDuration(s string) (decimal string, unit escrow.Millis, ok bool) {
	m := durationText.FindStringSubmatch(s)
	if m == nil {
		return "", 0, false
	}
	for _, u := range units {
		if u.name == m[2] {
			return m[1], u.ms, true
		}
	}
	return m[1], 1, true
}

// exactMillis returns decimal times unit, and reports whether the product is an integer in [1,
// escrow.MaxPeriod]. It uses exact arithmetic: 0.07s is 70 ms, although no float64 equals 0.07.
func exactMillis(decimal string, unit escrow.Millis) (escrow.Millis, bool) {
	if len(decimal) > maxNumeral || hugeExp.MatchString(decimal) {
		return 0, false
	}
	r, ok := new(big.Rat).SetString(decimal)
	if !ok {
		return 0, false
	}
	r.Mul(r, new(big.Rat).SetInt64(int64(unit)))
	if !r.IsInt() || !r.Num().IsInt64() {
		return 0, false
	}
	v := escrow.Millis(r.Num().Int64())
	return v, v >= 1 && v <= escrow.MaxPeriod
}

// formatDuration formats ms for a policy file, in the longest unit that divides it.
func formatDuration(ms escrow.Millis) string {
	if ms == 0 {
		return "0s"
	}
	for _, u := range units {
		if ms%u.ms == 0 {
			return strconv.FormatInt(int64(ms/u.ms), 10) + u.name
		}
	}
	return "" // unreachable: 1 divides everything
}

// FormatPeriod formats a duration in ms as a policy file has it, such as 1m or 0.5ms. Parsing the result gives the same float64.
func FormatPeriod(ms float64) string {
	if ms == math.Floor(ms) && ms >= 0 && ms <= float64(escrow.MaxCredits) {
		return formatDuration(escrow.Millis(ms))
	}
	return strconv.FormatFloat(ms, 'f', -1, 64) + "ms"
}

// formatNumber returns the shortest decimal that parses to x.
func formatNumber(x float64) string {
	if abs := math.Abs(x); abs >= 1e-6 && abs < 1e21 || abs == 0 {
		return strconv.FormatFloat(x, 'f', -1, 64)
	}
	return strconv.FormatFloat(x, 'e', -1, 64)
}
