package escrow

import "github.com/tkcoord/tkcoord/clock"

// A Handover connects the windows of a policy across changes of its cadence that keep the unit; see
// Cadence.Unit. The zero Handover means that there was no such change.
//
// A new time zone takes effect when the current window ends, because moving that end would give every
// key a new limit, or leave its leases alive in the next window. The next window then lasts until the
// boundary of the new zone that makes it most nearly one unit long. A move from Paris to New York
// therefore makes one month six hours longer, instead of adding a window of six hours with a whole limit.
type Handover struct {
	// Window is the window during which the time zone last changed, and NextEnd is the end of the next window.
	Window
	NextEnd Millis
}

// Change returns the handover after the cadence has changed at now. Both cadences must be valid and have
// the same unit.
func (h Handover) Change(before, after Cadence, now Millis) Handover {
	if before.Zone == after.Zone && before.OffsetMinutes == after.OffsetMinutes {
		return h
	}
	halfUnit := day / 2 // Two zones differ by at most 28 hours.
	if after.Kind != CalendarDay {
		halfUnit = week / 2
	}
	w := h.At(before, now)
	return Handover{w, after.At(min(w.End+halfUnit, clock.MaxInstant)).End}
}

// At returns the window that contains t under the present cadence c. t must be in [0, clock.MaxInstant].
func (h Handover) At(c Cadence, t Millis) Window {
	switch {
	case t < h.Start: // A recovery may have set the cluster clock back.
		w := c.At(t)
		return Window{w.Start, min(w.End, h.Start)}
	case t < h.End:
		return h.Window
	case t < h.NextEnd:
		return Window{h.End, h.NextEnd}
	}
	return c.At(t)
}

// WindowAfter returns the window that a budget opens at t, if its previous window ended at prevEnd. It is
// At(c, t), except that it starts no earlier than prevEnd. The windows of one budget therefore
// never overlap, even if the cadence changed or a clock step extended the previous window.
func (h Handover) WindowAfter(c Cadence, prevEnd, t Millis) Window {
	w := h.At(c, min(t, clock.MaxInstant))
	w.Start = max(w.Start, prevEnd)
	return w
}
