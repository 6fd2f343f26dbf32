package escrow

import "github.com/tkcoord/tkcoord/clock"

// A Handover connects the windows of a policy across changes of its cadence that keep the unit; see
// Cadence.Unit. The zero Handover means that there was no such change. A Handover is immutable.
//
// A new time zone takes effect when the current window ends, because moving that end would give every
// key a new limit, or leave its leases alive in the next window. The next window then lasts until the
// boundary of the new zone that makes it most nearly one unit long. A move from Paris to New York
// therefore makes one month six hours longer, instead of adding a window of six hours with a whole limit.
type Handover struct {
	// Bridges holds the bridge of the latest zone change for each billing day, from day 1. It has one
	// element if the cadence did not allow billing days.
	Bridges []Bridge
	// BillingEnd is the time by which all windows of billing days have ended, if the cadence no longer
	// allows them.
	BillingEnd Millis
}

// A Bridge consists of the window during which the time zone changed, and the end of the next window.
type Bridge struct {
	Window
	NextEnd Millis
}

// Change returns the handover after the cadence has changed at now. Both cadences must be valid and have
// the same unit.
func (h Handover) Change(before, after Cadence, now Millis) Handover {
	next := h
	if before.BillingDays && !after.BillingDays {
		next.BillingEnd = h.LatestEnd(before, now)
	}
	if before.Zone == after.Zone && before.OffsetMinutes == after.OffsetMinutes {
		return next
	}
	next.Bridges = make([]Bridge, 1)
	if before.BillingDays {
		next.Bridges = make([]Bridge, MaxBillingDay)
	}
	halfUnit := day / 2 // Two zones differ by at most 28 hours.
	if after.Kind != CalendarDay {
		halfUnit = week / 2
	}
	for i := range next.Bridges {
		w := h.At(before, i+1, now)
		next.Bridges[i] = Bridge{w, after.windowOf(i+1, min(w.End+halfUnit, clock.MaxInstant)).End}
	}
	return next
}

// At returns the window that contains t, for a key with the given billing day under the present cadence
// c. billingDay is in [0, MaxBillingDay], where 0 means none. It is ignored unless c allows billing days.
// t must be in [0, clock.MaxInstant].
func (h Handover) At(c Cadence, billingDay int, t Millis) Window {
	if billingDay == 0 || !c.BillingDays {
		billingDay = 1
	}
	if billingDay > len(h.Bridges) {
		return c.windowOf(billingDay, t)
	}
	b := h.Bridges[billingDay-1]
	switch {
	case t < b.Start: // A recovery may have set the cluster clock back.
		w := c.windowOf(billingDay, t)
		return Window{w.Start, min(w.End, b.Start)}
	case t < b.End:
		return b.Window
	case t < b.NextEnd:
		return Window{b.End, b.NextEnd}
	}
	return c.windowOf(billingDay, t)
}

// WindowAfter returns the window that a budget opens at t, if its previous window ended at prevEnd. It is
// At(c, billingDay, t), except that it starts no earlier than prevEnd. The windows of one budget therefore
// never overlap, even if the cadence changed or a clock step extended the previous window.
//
// Under a cadence that allows billing days, the window also starts no earlier than the day of t. Holders
// identify a window by its start, and ignore one that starts before the last that they were told. So the
// start must not depend on the billing day, which may change while the key has no ledger.
func (h Handover) WindowAfter(c Cadence, billingDay int, prevEnd, t Millis) Window {
	t = min(t, clock.MaxInstant)
	w := h.At(c, billingDay, t)
	if c.BillingDays {
		w.Start = max(w.Start, c.midnight(c.dayAt(t)))
	}
	w.Start = max(w.Start, prevEnd)
	return w
}

// HasBillingDays reports whether keys may be in windows of their own billing days at t.
func (h Handover) HasBillingDays(c Cadence, t Millis) bool { return c.BillingDays || t < h.BillingEnd }

// LatestEnd returns the time by which every key's window that contains t has ended, whatever the key's
// billing day is.
func (h Handover) LatestEnd(c Cadence, t Millis) Millis {
	end := h.At(c, 0, t).End
	c.BillingDays = h.HasBillingDays(c, t)
	if c.BillingDays {
		for d := 2; d <= MaxBillingDay; d++ {
			end = max(end, h.At(c, d, t).End)
		}
	}
	return end
}
