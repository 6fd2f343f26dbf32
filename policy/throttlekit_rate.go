package policy

import (
	"math"
	"strings"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// These are ThrottleKit's names for a strategy, and for the resetCadence of a quota that is a sliding window.
const quota, rolling = "quota", "rolling"

var (
	throttleKitStrategies = []string{
		string(GCRA), string(TokenBucket), string(FixedWindow), string(SlidingWindow), string(SlidingWindowLog), quota, string(LeakyBucket),
	}
	cadences = []string{"calendar-month", "calendar-week", "calendar-day", escrow.Fixed.String(), rolling}
)

// perSecond is the period of the rates that ThrottleKit gives in units a second. Dividing by it is the
// contract's own first step, so decisions stay the same to the last bit.
const perSecond = 1000

// readOriginalStrategy reads the key strategy into p.ThrottleKit and returns it, or "" if it is missing or unknown.
func (m section) readOriginalStrategy(p *Policy) string {
	p.ThrottleKit.Strategy, _ = m.choice("strategy", "", "unknown strategy", throttleKitStrategies)
	return p.ThrottleKit.Strategy
}

// readRate reads the strategy and its parameters into p. It returns a description of the strategy
// for use in error messages, or "" if the strategy is missing or unknown.
func (m section) readRate(p *Policy) string {
	name, problems := m.readOriginalStrategy(p), m.problems.count()
	what := "strategy " + name
	p.Strategy = Strategy(name)
	switch p.Strategy {
	case "":
		return ""
	case quota:
		what = m.readQuota(p)
	case FixedWindow:
		p.Limit = m.credits("limit")
		p.Cadence = escrow.Cadence{Kind: escrow.Fixed, Period: m.wholePeriod("windowMs")}
	case TokenBucket:
		p.Rate = strategy.Params{Burst: m.required("capacity", aboveZero), Limit: m.required("refillPerSec", aboveZero), Period: perSecond}
	case LeakyBucket:
		p.Rate = strategy.Params{Limit: m.required("ratePerSec", leakRange), Period: perSecond}
		p.Rate.MaxDelay = m.required("maxQueueMs", queueRange)
	case GCRA:
		p.Rate = strategy.Params{Limit: m.required("limit", aboveZero), Period: m.periodMs("periodMs", "windowMs")}
		p.Rate.Burst = m.burst(p.Rate.Limit)
	case SlidingWindow:
		p.Rate = strategy.Params{Limit: m.required("limit", aboveZero), Period: m.periodMs("windowMs"), Buckets: m.buckets()}
	case SlidingWindowLog:
		p.Rate = strategy.Params{Limit: m.required("limit", aboveZero), Period: m.periodMs("windowMs")}
	}
	if p.Rate == (strategy.Params{}) {
		return what
	}
	p.Rate.Name = p.Strategy
	switch err := checkRate(p.Rate); {
	case err == nil || m.problems.count() > problems:
	case p.Strategy == TokenBucket: // The error has the native names of the parameters.
		m.reject(m.line, m.at, "a capacity of %s would take longer to refill than %s, the longest window: "+
			"lower capacity, or raise refillPerSec", formatNumber(p.Rate.Burst), formatDuration(escrow.MaxPeriod))
	default: // The parameters are valid, but not together.
		m.reject(m.line, m.at, "%v", err)
	}
	return what
}

var leakRange = numberRule{
	"a number from 0.000001 to 1000000", func(x float64) bool { return x >= strategy.MinLeakRate && x <= strategy.MaxLeakRate },
}

var queueRange = numberRule{"a number from 0 to 3600000", func(x float64) bool { return x >= 0 && x <= strategy.MaxQueue }}

// readQuota reads a quota's cadence and limit into p. Its result is like that of readRate.
func (m section) readQuota(p *Policy) string {
	name := m.cadence()
	what := "resetCadence " + name
	p.Strategy = FixedWindow
	switch name {
	case "":
		return ""
	case rolling:
		p.Strategy = SlidingWindow
		p.Rate = strategy.Params{Limit: m.required("limit", aboveZero), Period: m.periodMs("periodMs"), Buckets: m.buckets()}
		return what
	case escrow.Fixed.String():
		p.Cadence = escrow.Cadence{Kind: escrow.Fixed, Period: m.wholePeriod("periodMs")}
		p.Cadence.Anchor = m.anchor(p.Cadence.Period)
	default:
		p.Cadence.Kind, _ = escrow.ParseKind(strings.TrimPrefix(name, "calendar-"))
		p.Cadence.OffsetMinutes = int32(m.whole("offsetMinutes", -maxOffsetMinutes, maxOffsetMinutes, 0))
		if p.Cadence.Kind == escrow.CalendarWeek {
			p.Cadence.WeekStart = int32(m.whole("weekStartsOn", 0, 6, monday))
		}
	}
	p.Limit = m.credits("limit")
	return what
}

// cadence returns the value of resetCadence, or "" if it is missing or unknown.
func (m section) cadence() string {
	if m.find("resetCadence") == nil {
		m.reject(m.line, m.at.to("resetCadence"), "required for quota: one of %s", strings.Join(cadences, ", "))
		return ""
	}
	name, _ := m.choice("resetCadence", "", "got", cadences)
	return name
}

// readFederatedRate is like readRate, for a federated policy. Such a policy counts in fixed,
// epoch-aligned windows, whichever strategy it names.
func (m section) readFederatedRate(p *Policy) string {
	periodKey, refused := "windowMs", m.readOriginalStrategy(p)
	what := "strategy " + refused + " with federated"
	switch Strategy(refused) {
	case "":
		return ""
	case quota:
		name := m.cadence()
		if name == "" {
			return ""
		}
		periodKey, what = "periodMs", "resetCadence "+name+" with federated"
		refused = quota + " " + name
		if name == rolling || name == escrow.Fixed.String() {
			refused = ""
		}
	case FixedWindow, SlidingWindow:
		refused = ""
	}
	if refused != "" {
		m.reject(m.line, m.at.to("federated"),
			"requires a window-coupled strategy (fixedWindow, slidingWindow, or quota with resetCadence fixed or rolling); "+
				"%q cannot be federated, since it has no window of one length", refused)
		return ""
	}
	p.Strategy, p.Limit = FixedWindow, m.credits("limit")
	p.Cadence = escrow.Cadence{Kind: escrow.Fixed, Period: m.wholePeriod(periodKey)}
	return what
}

// periodMs returns the window length in ms, or 0 if it is missing or invalid. It reads the period
// key, or else the first of the keys in others that is present, whose values are plain numbers of
// ms.
func (m section) periodMs(others ...string) float64 {
	e, ms, ok := m.periodField(others)
	if e == nil || !ok {
		return 0
	}
	if !(ms > 0) || math.IsInf(ms, 1) {
		m.reject(e.node.line, m.at.to(e.key), "got %v: must be above 0 ms", &e.node)
		return 0
	}
	return ms
}

// wholePeriod is like periodMs, but requires a whole number of ms, as the windows of a ledger do.
func (m section) wholePeriod(others ...string) escrow.Millis {
	e, _, ok := m.periodField(others)
	if e == nil || !ok {
		return 0
	}
	decimal, unit := e.node.value, escrow.Millis(1)
	if e.node.kind == text {
		decimal, unit, _ = splitDuration(e.node.value)
	}
	ms, ok := exactMillis(decimal, unit)
	if !ok {
		m.reject(e.node.line, m.at.to(e.key), "got %v: must be in whole ms from 1 to %d (%s)",
			&e.node, escrow.MaxPeriod, formatDuration(escrow.MaxPeriod))
		return 0
	}
	return ms
}

// periodField returns the field that gives the window length, and its value in ms if ok is true. If
// there is no such field, periodField reports a problem and returns nil.
func (m section) periodField(others []string) (e *field, ms float64, ok bool) {
	e = m.find("period")
	if e != nil {
		m.warnOfMissingUnit(e)
		ms, ok = contractDuration(&e.node)
		if !ok {
			m.reject(e.node.line, m.at.to("period"), "cannot parse %v (use e.g. \"30s\", \"1m\", \"1h\", or a number of ms)", &e.node)
		}
	}
	for _, key := range others {
		o := m.find(key)
		switch {
		case o == nil:
		case e == nil:
			e = o
			ms, ok = m.numberOf(o)
			if !ok {
				m.reject(o.node.line, m.at.to(key), "got %v: must be a number of ms", &o.node)
			}
		default:
			if also, _ := m.numberOf(o); ok && also != ms {
				m.warnOrReject(o.node.line, m.at.to(key), "got %v: %s says %s ms and wins; keep one of the two",
					&o.node, e.key, formatNumber(ms))
			}
		}
	}
	if e == nil {
		m.reportMissing("period", `a duration such as "30s", "1m" or "1h", or a number of ms`)
	}
	return e, ms, ok
}

// contractDuration converts a number or a duration string to ms, using the ThrottleKit contract's
// floating-point arithmetic.
func contractDuration(n *node) (float64, bool) {
	if n.kind == number {
		return plainNumber(n.value)
	}
	if n.kind != text {
		return 0, false
	}
	decimal, unit, ok := splitDuration(n.value)
	if !ok {
		return 0, false
	}
	x, ok := plainNumber(decimal)
	return x * float64(unit), ok
}

// warnOfMissingUnit reports a period that has no unit, and is therefore read as ms, although it was probably meant as
// seconds: it is short or a whole number of hours in seconds, and it is no whole number of seconds in ms.
func (m section) warnOfMissingUnit(e *field) {
	text := strings.TrimSpace(e.node.value)
	n, isBare := plainNumber(text)
	if isBare && n > 0 && math.Mod(n, 1000) != 0 && (n < 100 || math.Mod(n, 60) == 0 && n < 3600 || math.Mod(n, 3600) == 0) {
		m.warnOrReject(e.node.line, m.at.to(e.key), "got %v: read as %s ms: did you mean %ss?", &e.node, text, text)
	}
}
