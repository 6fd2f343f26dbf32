package policy

import (
	"math"
	"strings"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/strategy"
)

var (
	strategies = []string{
		string(GCRA), string(TokenBucket), string(FixedWindow), string(SlidingWindow), string(SlidingWindowLog), string(Quota),
		string(LeakyBucket),
	}
	cadences = []string{
		escrow.CalendarMonth.String(), escrow.CalendarWeek.String(), escrow.CalendarDay.String(), escrow.Fixed.String(), rolling,
	}
)

// rolling is the resetCadence of a quota that uses a sliding window instead of resetting.
const rolling = "rolling"

// strategy returns the value of the strategy key, or "" if it is missing or unknown.
func (m section) strategy() Strategy {
	name, _ := m.choice("strategy", "", "unknown strategy", strategies)
	return Strategy(name)
}

// readRate reads the strategy and its parameters into p. It returns a description of the strategy
// for use in error messages, or "" if the strategy is missing or unknown.
func (m section) readRate(p *Policy) string {
	p.Strategy = m.strategy()
	what := "strategy " + string(p.Strategy)
	switch p.Strategy {
	case "":
		return ""
	case Quota:
		what = m.readQuota(p)
	case FixedWindow:
		p.Limit = m.credits("limit")
		p.Cadence = escrow.Cadence{Kind: escrow.Fixed, Period: m.wholePeriod("windowMs")}
	case TokenBucket:
		p.Rate = strategy.Params{Capacity: m.required("capacity", aboveZero), RefillPerSec: m.required("refillPerSec", aboveZero)}
	case LeakyBucket:
		p.Rate = strategy.Params{RefillPerSec: m.required("ratePerSec", aboveZero), Period: m.required("maxQueueMs", countRange)}
	case GCRA:
		p.Rate = strategy.Params{Limit: m.required("limit", aboveZero), Period: m.periodMs("periodMs", "windowMs")}
		p.Rate.Burst = m.burst(p.Rate.Limit)
	case SlidingWindow:
		p.Rate = strategy.Params{Limit: m.required("limit", aboveZero), Period: m.periodMs("windowMs"), Buckets: m.buckets()}
	case SlidingWindowLog:
		p.Rate = strategy.Params{Limit: m.required("limit", aboveZero), Period: m.periodMs("windowMs")}
	}
	if p.Rate != (strategy.Params{}) {
		p.Rate.Name = p.Strategy
		m.checkParams(p.Rate)
	}
	return what
}

// checkParams reports parameters that are valid individually but not in combination. It does
// nothing if a parameter is missing or invalid, because that was already reported.
func (m section) checkParams(p strategy.Params) {
	complete := p.Name == TokenBucket && p.Capacity > 0 && p.RefillPerSec > 0 || p.Name == LeakyBucket && p.RefillPerSec > 0 ||
		p.Name != TokenBucket && p.Limit > 0 && p.Period > 0 && (p.Name != GCRA || p.Burst >= 1)
	if !complete {
		return
	}
	if err := p.Validate(); err != nil {
		m.reject(m.line, m.at, "%v", err)
	}
}

// burst reads the burst of a gcra policy, which defaults to limit.
func (m section) burst(limit float64) float64 {
	burst := m.number("burst", oneOrMore, limit)
	if burst > 0 && burst < 1 {
		m.reportMissing("burst", "a number of at least 1, since limit, its default, is "+formatNumber(limit))
	}
	return burst
}

func (m section) buckets() int {
	return int(m.whole("buckets", 1, strategy.MaxBuckets, defaultBuckets))
}

// readQuota reads a quota's cadence and limit into p. Its result is like that of readRate.
func (m section) readQuota(p *Policy) string {
	name := m.cadence()
	what := "resetCadence " + name
	switch name {
	case "":
		return ""
	case rolling:
		p.Rate = strategy.Params{Limit: m.required("limit", aboveZero), Period: m.periodMs("periodMs"), Buckets: m.buckets(), Rolling: true}
		return what
	case escrow.Fixed.String():
		p.Cadence = escrow.Cadence{Kind: escrow.Fixed, Period: m.wholePeriod("periodMs")}
		p.Cadence.Anchor = m.anchor(p.Cadence.Period)
	default:
		p.Cadence = m.readCalendar(calendarKinds[name])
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

// anchor reads the instant to which fixed windows are aligned. Any window start is an equivalent
// anchor, so anchor returns the one in [0, period), as Policy requires.
func (m section) anchor(period escrow.Millis) escrow.Millis {
	a := escrow.Millis(m.whole("anchor", -int64(escrow.MaxCredits), int64(escrow.MaxCredits), 0))
	if period == 0 {
		return 0
	}
	return (a%period + period) % period
}

// readFederatedRate is like readRate, for a federated policy. Such a policy counts in fixed,
// epoch-aligned windows, whichever strategy it names.
func (m section) readFederatedRate(p *Policy) string {
	p.Strategy = m.strategy()
	periodKey, refused := "windowMs", string(p.Strategy)
	what := "strategy " + refused + " with federated"
	switch p.Strategy {
	case "":
		return ""
	case Quota:
		name := m.cadence()
		if name == "" {
			return ""
		}
		periodKey, what = "periodMs", "resetCadence "+name+" with federated"
		refused = string(Quota) + " " + name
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
	p.Limit = m.credits("limit")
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
		m.checkUnit(e)
		ms, ok = duration(&e.node)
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

// duration converts a number or a duration string to ms, using the ThrottleKit contract's
// floating-point arithmetic.
func duration(n *node) (float64, bool) {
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
