package policy

import (
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy/timezone"
)

// usualLengths has a duration near to each calendar period, as advice for the strategies that need one.
var usualLengths = map[escrow.Kind]string{
	escrow.CalendarDay: "1d", escrow.CalendarWeek: "7d", escrow.CalendarMonth: "30d", escrow.CalendarQuarter: "91d",
	escrow.CalendarYear: "365d",
}

// weekdays has the values of weekStartsOn, by their numbers.
var weekdays = []string{"sunday", "monday", "tuesday", "wednesday", "thursday", "friday", "saturday"}

// monday is the first day of the week unless a policy says otherwise.
const monday = 1

// maxOffsetMinutes bounds the offset of a time zone from UTC, in both directions.
const maxOffsetMinutes = 840

// calendarKindOf returns the kind of a period that is written as a word, such as month.
func calendarKindOf(period *node) (k escrow.Kind, ok bool) {
	k, ok = escrow.ParseKind(period.value)
	return k, ok && k.IsCalendar()
}

// readCadence reads the period of a limit with fixed windows, and the keys that place those windows. Its second
// result is like that of readLimit.
func (m section) readCadence() (c escrow.Cadence, what string) {
	const want = "a duration such as 30s, 1m or 1h30m, or day, week, month, quarter, year or never"
	e := m.find("period")
	if e == nil {
		m.reportMissing("period", want)
		return c, ""
	}
	if e.node.value == escrow.Never.String() {
		return escrow.Cadence{Kind: escrow.Never}, "a limit without a reset"
	}
	kind, isCalendar := calendarKindOf(&e.node)
	if !isCalendar && !strings.ContainsAny(e.node.value, "0123456789") && durationsByName[e.node.value] == "" {
		m.reject(e.node.line, m.at.to(e.key), "got %v: must be %s", &e.node, want)
		return c, ""
	}
	if !isCalendar {
		c = escrow.Cadence{Kind: escrow.Fixed, Period: m.millis("period", 1, escrow.MaxPeriod, 0)}
		c.Anchor = m.anchor(c.Period)
		return c, "a fixedWindow whose period is a duration"
	}
	c.Kind = kind
	c.OffsetMinutes, c.Zone = m.readTimezone()
	switch kind {
	case escrow.CalendarWeek:
		c.WeekStart = m.readWeekStart()
	case escrow.CalendarMonth:
		c.BillingPeriods = m.boolean("billingPeriods")
	case escrow.CalendarQuarter, escrow.CalendarYear:
		if m.boolean("billingPeriods") {
			const problem = "got %v: must be month with billingPeriods, which divides a longer subscription into months"
			m.reject(e.line, m.at.to(e.key), problem, &e.node)
		}
	}
	return c, "a fixedWindow with the period " + kind.String()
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

// readWeekStart reads the key weekStartsOn, which is the name or the number of a day.
func (m section) readWeekStart() int32 {
	if e := m.find("weekStartsOn"); e != nil && e.node.kind == number {
		return int32(m.whole(e.key, 0, int64(len(weekdays)-1), monday))
	}
	day, _ := m.choice("weekStartsOn", weekdays[monday], "got", weekdays)
	return int32(slices.Index(weekdays, day))
}

var utcOffset = regexp.MustCompile(`^([+-])(\d\d):([0-5]\d)$`)

// readTimezone reads the key timezone, which is an offset from UTC or the name of a zone. At most one result is set.
func (m section) readTimezone() (offsetMinutes int32, _ escrow.Zone) {
	e := m.find("timezone")
	if e == nil {
		return 0, ""
	}
	if match := utcOffset.FindStringSubmatch(e.node.value); match != nil {
		hours, _ := strconv.Atoi(match[1] + match[2])
		minutes, _ := strconv.Atoi(match[1] + match[3])
		if offset := 60*hours + minutes; max(offset, -offset) <= maxOffsetMinutes {
			return int32(offset), ""
		}
	}
	if e.node.kind != text || strings.HasPrefix(e.node.value, "+") || strings.HasPrefix(e.node.value, "-") {
		m.reject(e.node.line, m.at.to(e.key),
			`got %v: must be the name of a time zone, such as Europe/Paris, or an offset from "-14:00" to "+14:00"`, &e.node)
		return 0, ""
	}
	zone, err := timezone.Compile(e.node.value)
	if err != nil {
		m.reject(e.node.line, m.at.to(e.key), "%v", err)
	}
	return 0, zone
}

// formatOffset returns the value of timezone for an offset east of UTC.
func formatOffset(minutes int32) string {
	sign := '+'
	if minutes < 0 {
		sign, minutes = '-', -minutes
	}
	return fmt.Sprintf(`"%c%02d:%02d"`, sign, minutes/60, minutes%60)
}

// cadence writes the keys that readCadence reads.
func (w *writer) cadence(c escrow.Cadence) {
	if c.Kind == escrow.Fixed {
		w.word("period", formatDuration(c.Period), "")
		w.wordIf(c.Anchor != 0, "anchor", strconv.FormatInt(int64(c.Anchor), 10))
		return
	}
	w.word("period", c.Kind.String(), "")
	w.wordIf(zoneText(c) != "", "timezone", zoneText(c))
	if c.Kind == escrow.CalendarWeek {
		w.word("weekStartsOn", weekdays[c.WeekStart], weekdays[monday])
	}
	w.flag("billingPeriods", c.BillingPeriods)
}

// followsCalendar reports whether the policy has a calendar period.
func (p *Policy) followsCalendar() bool { return p.Cadence.Kind.IsCalendar() }

// HoldNeedsOperator reports whether only an operator ends the recovery hold of the policy's own limit. A recovered cluster cannot
// know when the windows of the lost cluster end under billing periods, and a window that never resets has no end.
func (p *Policy) HoldNeedsOperator() bool { return p.NeverResets() || p.Cadence.BillingPeriods }

// HasBillingPeriods reports whether the periods in the records of keys place the windows of the policy, or of one of its further windows.
func (p *Policy) HasBillingPeriods() bool {
	for i := range p.Windows {
		if p.Windows[i].Cadence.BillingPeriods {
			return true
		}
	}
	return p.Cadence.BillingPeriods
}

// zoneText returns the value of the key timezone for c, or "" if c has the default.
func zoneText(c escrow.Cadence) string {
	switch {
	case c.Zone != "":
		return strconv.Quote(c.Zone.Name())
	case c.OffsetMinutes != 0:
		return formatOffset(c.OffsetMinutes)
	}
	return ""
}

// These notes explain the changes of a cadence that do not restart the windows.
const (
	noteZone = "the new time zone takes effect when the current windows end: usage so far still counts, " +
		"and the next window is longer or shorter by the difference between the zones"
	noteZoneRules = "this machine has other rules for the time zone than the one that applied the policy: " +
		"they take effect when the current windows end"
	noteBillingPeriods = "each key follows the period in its record once its current window ends or that period changes; " +
		"after a recovery the policy is on hold until it is reopened"
	noteNoBillingPeriods = "the periods in the keys' records are ignored from the end of their current windows"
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
	case n.BillingPeriods && !o.BillingPeriods:
		notes = append(notes, noteBillingPeriods)
	case o.BillingPeriods && !n.BillingPeriods:
		notes = append(notes, noteNoBillingPeriods)
	}
	return notes
}
