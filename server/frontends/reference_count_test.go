package frontends

import (
	"cmp"

	"github.com/tkcoord/tkcoord/policy/strategy"
)

// unlimited is the limit of a key that has none, as decisions report it.
const unlimited = 1<<53 - 1

// A count is the usage of one key under one limit. A key has one count whatever its limit is, so the methods
// take the key's limit as an argument: a number of units, unlimited, or 0 for the limit of the policy. All
// times are Unix ms on the cluster clock.
type count struct {
	spec *limitSpec
	// reserved is the sum of the estimates of open reservations.
	reserved int64

	// These fields describe the current window of a limit with fixed windows.
	windowEnd, used, toppedUp, forgiven int64
	// assumed is how many of the used units nobody has reported, and released is how many such units no longer count.
	assumed, released int64
	// paid is how many of the used and reserved units a balance has paid, of which it can get back returnable.
	paid, returnable int64
	// expired is the sum of the estimates of expired reservations that a late settlement can still correct.
	expired int64
	// These fields belong to a balance. lent is how many of the reserved units are estimates under other policies, and exists is true
	// from the key's first top-up or debt on.
	lent   int64
	exists bool
	// ended has the last two calendar windows, the later one first. No test lasts long enough for them to be forgotten.
	ended [2]periodUsage
	// period is the key's billing period, or zero.
	period span

	// state is the usage under a limit without fixed windows.
	state strategy.State
}

// advance starts a new window if the current one has ended. Everything ends with its window, including
// top-ups, debts and reserved units.
func (c *count) advance(now int64) {
	end, ok := c.spec.windowAt(now)
	if c.spec.billingPeriods {
		end = c.billingWindowAt(now).end
	}
	if ok && end != c.windowEnd {
		c.openWindow(end)
	}
}

// A periodUsage describes a calendar window that has ended. Its JSON form is that of the HTTP API.
type periodUsage struct {
	EndMs    int64 `json:"end_ms"`
	Used     int64 `json:"used"`
	Assumed  int64 `json:"assumed"`
	Drawn    int64 `json:"drawn"`
	Reserved int64 `json:"reserved"`
	ToppedUp int64 `json:"topped_up"`
	Forgiven int64 `json:"forgiven"`
}

// openWindow replaces the current window by an empty one with the given end.
func (c *count) openWindow(end int64) {
	next := count{spec: c.spec, windowEnd: end, ended: c.ended, period: c.period}
	u := periodUsage{
		Used: c.used - c.assumed - c.drawn(), Assumed: c.assumed + c.released, Drawn: c.drawn(),
		Reserved: c.reserved, ToppedUp: c.toppedUp, Forgiven: c.forgiven,
	}
	if (c.spec.kind == dailyQuota || c.spec.kind == monthlyQuota) && u != (periodUsage{}) {
		u.EndMs = c.windowEnd
		next.ended = [2]periodUsage{u, c.ended[0]}
	}
	*c = next
}

// endOfWindowAt returns the end of the window that contains the time at. Under billing periods, the key must have been used at that time.
func (c *count) endOfWindowAt(at int64) int64 {
	if !c.spec.billingPeriods {
		end, _ := c.spec.windowAt(at)
		return end
	}
	end := c.windowEnd
	for _, u := range c.ended {
		if at < u.EndMs {
			end = u.EndMs
		}
	}
	return end
}

// endedAt returns the ended period with the given end, or nil.
func (c *count) endedAt(end int64) *periodUsage {
	for i := range c.ended {
		if end != 0 && c.ended[i].EndMs == end {
			return &c.ended[i]
		}
	}
	return nil
}

// strategy returns the arithmetic of a limit without fixed windows. An unlimited key is counted at the rate of
// its policy.
func (c *count) strategy(limit int64) strategy.Strategy {
	if limit == unlimited {
		limit = 0
	}
	s, err := strategy.New(c.spec.params().Resized(limit, 0))
	if err != nil {
		panic(err)
	}
	return s
}

// remaining returns how many more units fit.
func (c *count) remaining(now, limit int64) int64 {
	switch {
	case limit == unlimited:
		return unlimited
	case c.spec.hasFixedWindows():
		return max(0, c.left(limit))
	}
	return max(0, c.strategy(limit).Peek(&c.state, now).Remaining-c.reserved)
}

// usage returns the units that count against the limit, without the reserved ones.
func (c *count) usage(now, limit int64) int64 {
	if c.spec.hasFixedWindows() {
		return c.used
	}
	return strategy.RoundUp(strategy.Used(c.strategy(limit), &c.state, now))
}

// test decides whether the given number of units fit. It charges nothing.
func (c *count) test(now, limit, units int64) decision {
	d := decision{Allowed: true, Limit: cmp.Or(limit, c.spec.limit), Remaining: c.remaining(now, limit)}
	switch {
	case limit == unlimited:
	case !c.spec.hasFixedWindows():
		x := strategy.Pending{Reserved: c.reserved}.Test(c.strategy(limit), &c.state, now, units)
		d.Allowed, d.Reason, d.Limit, d.RetryAfterMs, d.DelayMs = x.Allowed, reasonOf(x.Reason), x.Limit, x.RetryAfter, int64(x.Delay)
	case units <= d.Remaining:
	case units > d.Limit && c.spec.kind != prepaidBalance:
		d.Allowed, d.Reason = false, reasonTooLarge
	case c.windowEnd == forever && units > d.Limit+c.toppedUp-c.used:
		d.Allowed, d.Reason = false, reasonBalance
	case units <= d.Limit+c.toppedUp-c.used: // The units would fit if the reservations were settled for nothing.
		d.Allowed, d.Reason, d.RetryAfterMs = false, reasonReserved, min(c.windowEnd-now, strategy.MaxPendingRetry)
	default:
		d.Allowed, d.Reason, d.RetryAfterMs = false, reasonLimit, c.windowEnd-now
	}
	return d
}

// add counts units, even beyond the limit, and returns how many of them count. That is all of them, unless the
// strategy bounds a key's debt.
func (c *count) add(now, limit, units int64) (counted int64) {
	switch {
	case units == 0:
	case c.spec.hasFixedWindows():
		c.used, c.exists = c.used+units, true
	case limit == unlimited:
		strategy.CountUnlimited(c.strategy(limit), &c.state, now, float64(units))
	default:
		s := c.strategy(limit)
		before := strategy.Used(s, &c.state, now)
		s.Consume(&c.state, now, float64(units))
		return min(units, strategy.RoundUp(strategy.Used(s, &c.state, now)-before))
	}
	return units
}

// refund gives back up to the given number of used units, and returns how many it has given back.
func (c *count) refund(now, limit, units int64) int64 {
	if c.spec.hasFixedWindows() {
		units = min(units, c.used)
		c.used, c.forgiven = c.used-units, c.forgiven+units
		return units
	}
	if strategy.Used(c.strategy(limit), &c.state, now) == 0 {
		return 0
	}
	return strategy.RoundUp(strategy.Refund(c.strategy(limit), &c.state, now, float64(units)))
}

// changeLimit records that the key's record has changed its limit. The units in use stay, and come back at the
// new rate from now on.
func (c *count) changeLimit(now, from, to int64) {
	if !c.spec.hasFixedWindows() && from != to {
		strategy.Convert(c.strategy(from), c.strategy(to), &c.state, now)
	}
}
