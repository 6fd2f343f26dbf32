package policy

import (
	"math"
	"strings"

	"github.com/tkcoord/tkcoord/escrow"
)

// RatePeriod returns the period of the policy's rate strategy, rounded up to whole ms and at most
// escrow.MaxPeriod. It is 0 for a bucket, and for a policy without a rate strategy.
func (p *Policy) RatePeriod() escrow.Millis {
	if p.Rate.Name == LeakyBucket {
		return 0
	}
	return escrow.Millis(math.Ceil(min(p.Rate.Period, float64(escrow.MaxPeriod))))
}

// looksLikeSeconds reports whether a duration without a unit was probably not meant as ms: it is short or
// a whole number of hours in seconds, and it is no whole number of seconds in ms.
func looksLikeSeconds(n float64) bool {
	return math.Mod(n, 1000) != 0 && (n < 100 || math.Mod(n, 60) == 0 && n < 3600 || math.Mod(n, 3600) == 0)
}

// checkUnit reports a duration that has no unit, and is therefore read as ms. That is an error in a file of
// version 2. In a file of version 1 it causes a warning if the number was probably meant as seconds.
func (m section) checkUnit(e *field) {
	text := strings.TrimSpace(e.node.value)
	ms, isBare := plainNumber(text)
	switch {
	case !isBare || ms <= 0:
	case m.strict && ms >= 1000 && math.Mod(ms, 1000) == 0 && ms <= float64(escrow.MaxPeriod):
		m.reject(e.node.line, m.at.to(e.key), "got %v: needs a unit: write %s if you mean ms, or %ss", &e.node, formatPeriod(ms), text)
	case m.strict:
		m.reject(e.node.line, m.at.to(e.key), "got %v: needs a unit: did you mean %ss? For milliseconds, write %sms", &e.node, text, text)
	case looksLikeSeconds(ms):
		m.warnOrReject(e.node.line, m.at.to(e.key), "got %v: read as %s ms: did you mean %ss?", &e.node, text, text)
	}
}
