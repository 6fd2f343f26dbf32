package policy

import (
	"strconv"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/timezone"
)

// calendarKinds maps the calendar values of resetCadence to their kinds.
var calendarKinds = map[string]escrow.Kind{
	escrow.CalendarDay.String():   escrow.CalendarDay,
	escrow.CalendarWeek.String():  escrow.CalendarWeek,
	escrow.CalendarMonth.String(): escrow.CalendarMonth,
}

// monday is the first day of the week unless a policy says otherwise.
const monday = 1

// readCalendar reads the keys of a calendar cadence of the given kind.
func (m section) readCalendar(kind escrow.Kind) escrow.Cadence {
	c := escrow.Cadence{Kind: kind, OffsetMinutes: int32(m.whole("offsetMinutes", -840, 840, 0)), Zone: m.zone()}
	switch kind {
	case escrow.CalendarWeek:
		c.WeekStart = int32(m.whole("weekStartsOn", 0, 6, monday))
	case escrow.CalendarMonth:
		c.BillingDays = m.boolean("billingDays")
	}
	return c
}

// zone compiles the zone that the key timezone names. It returns "" if the key is absent or invalid.
func (m section) zone() escrow.Zone {
	e := m.find("timezone")
	if e == nil {
		return ""
	}
	at := m.at.to("timezone")
	if e.node.kind != text {
		m.reject(e.node.line, at, "got %v: must be the name of a time zone, such as Europe/Paris", &e.node)
		return ""
	}
	if m.find("offsetMinutes") != nil {
		m.reject(e.node.line, at, "got %v and offsetMinutes: keep one of the two", &e.node)
	}
	z, err := timezone.Compile(e.node.value)
	if err != nil {
		m.reject(e.node.line, at, "%v", err)
	}
	return z
}

// calendar writes the keys that readCalendar reads.
func (w *writer) calendar(c escrow.Cadence) {
	if c.Zone != "" {
		w.word("timezone", strconv.Quote(c.Zone.Name()), "")
	} else {
		w.intOr("offsetMinutes", int64(c.OffsetMinutes), 0)
	}
	if c.Kind == escrow.CalendarWeek {
		w.intOr("weekStartsOn", int64(c.WeekStart), monday)
	}
	if c.BillingDays {
		w.word("billingDays", "true", "")
	}
}

// These notes explain the changes of a cadence that do not restart the windows.
const (
	noteZone = "the new time zone takes effect when the current windows end: usage so far still counts, " +
		"and the next window is longer or shorter by the difference between the zones"
	noteZoneRules = "this machine has other rules for the time zone than the one that applied the policy: " +
		"they take effect when the current windows end"
	noteBillingDays = "keys may have a billing day of their own, from the end of their current window; " +
		"after a recovery the policy is held for up to a month"
	noteNoBillingDays = "the keys' billing days are ignored from the end of their current windows"
)

// calendarEffects returns the notes for changing a cadence from o to n, which have the same unit.
func calendarEffects(o, n escrow.Cadence) (notes []string) {
	switch {
	case o.Zone.Name() != n.Zone.Name() || o.OffsetMinutes != n.OffsetMinutes:
		notes = append(notes, noteZone)
	case o.Zone != n.Zone:
		notes = append(notes, noteZoneRules)
	}
	switch {
	case n.BillingDays && !o.BillingDays:
		notes = append(notes, noteBillingDays)
	case o.BillingDays && !n.BillingDays:
		notes = append(notes, noteNoBillingDays)
	}
	return notes
}
