package policy

import (
	"math"
	"math/big"
	"regexp"
	"strings"

	"github.com/tkcoord/tkcoord/escrow"
)

var (
	nativeDuration = regexp.MustCompile(`^(?:\s*\d+(?:\.\d+)?\s*(?:ms|s|m|h|d))+\s*$`)
	durationTerm   = regexp.MustCompile(`\d+(?:\.\d+)?\s*(?:ms|s|m|h|d)`)
)

// maxDurationLen bounds the length of a duration, in bytes. Every result of FormatPeriod is shorter.
const maxDurationLen = 400

// durationsByName has the durations that a user may try to write as words.
var durationsByName = map[string]string{"second": "1s", "minute": "1m", "hour": "1h", "hourly": "1h"}

// parseDuration returns the exact number of ms in a duration such as 1.5s or 1h30m.
func parseDuration(text string) (ms *big.Rat, ok bool) {
	if len(text) > maxDurationLen || !nativeDuration.MatchString(text) {
		return nil, false
	}
	ms = new(big.Rat)
	for _, term := range durationTerm.FindAllString(text, -1) {
		decimal, unit, _ := splitDuration(term)
		n, _ := new(big.Rat).SetString(decimal)
		ms.Add(ms, n.Mul(n, big.NewRat(int64(unit), 1)))
	}
	return ms, true
}

// durationOf returns the value of a field of a native file in ms. If it is no duration, durationOf records a
// problem and returns false.
func (m section) durationOf(e *field) (ms *big.Rat, ok bool) {
	text := strings.TrimSpace(e.node.value)
	if ms, ok := parseDuration(text); ok {
		return ms, true
	}
	line, at := e.node.line, m.at.to(e.key)
	switch n, isBare := plainNumber(text); {
	case isBare && n >= 1000 && math.Mod(n, 1000) == 0 && n <= float64(escrow.MaxPeriod):
		m.reject(line, at, "got %v: needs a unit: write %s if you mean ms, or %ss", &e.node, FormatPeriod(n), formatNumber(n))
	case isBare && n >= 0:
		m.reject(line, at, "got %v: needs a unit: did you mean %ss? For milliseconds, write %[2]sms", &e.node, formatNumber(n))
	case durationsByName[text] != "":
		m.reject(line, at, "got %v: write `%s: %s`", &e.node, e.key, durationsByName[text])
	default:
		m.reject(line, at, "got %v: must be a duration with the units ms, s, m, h or d, such as 90s or 1h30m", &e.node)
	}
	return nil, false
}

// duration returns the value of key in ms, which must be at most longest and may have a fraction. It returns 0 if the
// key is absent or invalid.
func (m section) duration(key string, longest float64) float64 {
	e := m.find(key)
	if e == nil {
		return 0
	}
	exact, ok := m.durationOf(e)
	if !ok {
		return 0
	}
	ms, _ := exact.Float64()
	if ms > longest {
		m.reject(e.node.line, m.at.to(key), "got %v: must be at most %s", &e.node, FormatPeriod(longest))
		return 0
	}
	return ms
}

// millis returns the value of key, which must be a duration of whole ms in [shortest, longest]. It returns def if the
// key is absent or invalid.
func (m section) millis(key string, shortest, longest, def escrow.Millis) escrow.Millis {
	e := m.find(key)
	if e == nil {
		return def
	}
	exact, ok := m.durationOf(e)
	if !ok {
		return def
	}
	ms := escrow.Millis(exact.Num().Int64())
	if !exact.IsInt() || !exact.Num().IsInt64() || ms < shortest || ms > longest {
		m.reject(e.node.line, m.at.to(key), "got %v: must be in whole ms, from %s to %s",
			&e.node, formatDuration(shortest), formatDuration(longest))
		return def
	}
	return ms
}
