package frontends

import "time"

// A span is a billing period or a window, in Unix ms. No period in a test is as long as a month.
type span struct{ start, end int64 }

// billingWindowAt returns the window of a monthly quota that contains now, by the key's period or else by the calendar.
func (c *count) billingWindowAt(now int64) span {
	addMonths := func(t int64, n int) int64 {
		return time.UnixMilli(t).In(time.FixedZone("", int(calendarOffset.Seconds()))).AddDate(0, n, 0).UnixMilli()
	}
	switch end, _ := c.spec.windowAt(now); {
	case c.period == span{}:
		return span{addMonths(end, -1), end}
	case now < c.period.end:
		return c.period
	}
	return span{c.period.end, time.UnixMilli(c.period.end).UTC().AddDate(0, 1, 0).UnixMilli()}
}

// setPeriod gives a key a billing period under each limit that follows it.
func (r *reference) setPeriod(id keyID, period span) {
	k, now := r.key(id), r.now(id.policy)
	for _, c := range k.counts {
		if !c.spec.billingPeriods {
			continue
		}
		before := c.billingWindowAt(now)
		c.period = period
		if after := c.billingWindowAt(now); after.start > before.start+time.Minute.Milliseconds() {
			r.moveEnd(k, c, now)
			c.openWindow(after.end)
		} else {
			r.moveEnd(k, c, after.end)
		}
	}
}

// moveEnd gives the current window of c, a count of k, another end. Everything that refers to the window by its end follows.
func (r *reference) moveEnd(k *keyState, c *count, to int64) {
	follow := func(h *hold) {
		if h.count == c && h.windowEnd == c.windowEnd {
			h.windowEnd = to
		}
	}
	for _, v := range r.reservations {
		for _, holds := range v.holds {
			for i := range holds {
				follow(&holds[i])
			}
		}
	}
	for _, x := range k.references {
		follow(&x.hold)
	}
	c.windowEnd = to
}
