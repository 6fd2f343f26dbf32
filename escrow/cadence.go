package escrow

import (
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
)

// Kind selects how a cadence divides time into windows.
type Kind uint8

const (
	Fixed           Kind = iota + 1 // every Period ms, counted from Anchor
	CalendarDay                     // from midnight to midnight
	CalendarWeek                    // seven days from WeekStart
	CalendarMonth                   // from the first of a month to the next
	CalendarQuarter                 // three months from the first of January, April, July or October
	CalendarYear                    // from the first of January to the next
	Never                           // one window, which ends at NoEnd
)

// NoEnd is the end of a window that never ends. No API shows it as a time.
const NoEnd = clock.MaxInstant

var kindNames = map[Kind]string{
	Fixed: "fixed", CalendarDay: "day", CalendarWeek: "week", CalendarMonth: "month", CalendarQuarter: "quarter", CalendarYear: "year",
	Never: "never",
}

func (k Kind) String() string {
	if n, ok := kindNames[k]; ok {
		return n
	}
	return fmt.Sprintf("Kind(%d)", uint8(k))
}

// IsCalendar reports whether the windows of k follow the calendar.
func (k Kind) IsCalendar() bool { return k >= CalendarDay && k <= CalendarYear }

// ParseKind is the inverse of Kind.String. ok is false if no kind has the name.
func ParseKind(name string) (k Kind, ok bool) {
	for k = Fixed; k <= Never; k++ {
		if kindNames[k] == name {
			return k, true
		}
	}
	return 0, false
}

// A Cadence divides the cluster clock into consecutive windows without gaps. Fields that its Kind
// does not use are zero. Two budgets with equal cadences have equal windows.
type Cadence struct {
	Kind Kind
	// Period is the window length of a Fixed cadence in ms, in [1, MaxPeriod].
	Period Millis
	// Anchor aligns a Fixed cadence: one of its windows starts at this instant. It lies within
	// ±MaxPeriod.
	Anchor Millis
	// OffsetMinutes shifts the calendar kinds east of UTC, in [−840, 840]. It is a fixed offset,
	// without daylight saving, and is 0 if there is a Zone.
	OffsetMinutes int32
	// WeekStart is the first day of a CalendarWeek, 0 (Sunday) to 6 (Saturday).
	WeekStart int32
	// Zone is the time zone of a calendar kind, or "" for the fixed offset. A day starts when the
	// zone's clocks first show its date or a later one. That defines its start even if midnight is
	// skipped or occurs twice.
	Zone Zone
	// BillingPeriods is true if each key of a CalendarMonth may have a BillingPeriod, whose windows replace those of the calendar.
	BillingPeriods bool
}

// Unit returns c without the fields that only move the boundaries of calendar windows: the offset, the zone
// and the billing periods. Counts stay valid across a change of a cadence that keeps its unit.
func (c Cadence) Unit() Cadence {
	c.OffsetMinutes, c.Zone, c.BillingPeriods = 0, "", false
	return c
}

// MaxPeriod is the longest window of a Fixed cadence: ten years of 366 days.
const MaxPeriod Millis = 3660 * day

const (
	day    Millis = 86_400_000
	minute Millis = 60_000
)

// Validate returns an error that lists every field that is out of range for c.Kind.
func (c Cadence) Validate() error {
	var errs []error
	switch c.Kind {
	case Fixed:
		if c.Period < 1 || c.Period > MaxPeriod {
			errs = append(errs, fmt.Errorf("period %d ms is outside [1, %d]", c.Period, MaxPeriod))
		}
		if c.Anchor < -MaxPeriod || c.Anchor > MaxPeriod {
			errs = append(errs, fmt.Errorf("anchor %d ms is outside [%d, %d]", c.Anchor, -MaxPeriod, MaxPeriod))
		}
		if c.Zone != "" {
			errs = append(errs, fmt.Errorf("a %v cadence has no time zone (%.80q)", c.Kind, c.Zone.Name()))
		}
	case CalendarDay, CalendarWeek, CalendarMonth, CalendarQuarter, CalendarYear:
		if c.OffsetMinutes < -maxOffset || c.OffsetMinutes > maxOffset {
			errs = append(errs, fmt.Errorf("offset %d minutes is outside [-840, 840]", c.OffsetMinutes))
		}
		if c.WeekStart < 0 || c.WeekStart > 6 {
			errs = append(errs, fmt.Errorf("first day of the week %d is outside [0, 6]", c.WeekStart))
		}
		if c.Zone != "" {
			errs = append(errs, c.Zone.Validate())
		}
		if c.Zone != "" && c.OffsetMinutes != 0 {
			errs = append(errs, fmt.Errorf("a cadence with a time zone has no offset (%d minutes)", c.OffsetMinutes))
		}
	case Never:
		if c.Zone != "" || c.OffsetMinutes != 0 {
			errs = append(errs, errors.New("a window that never ends has no time zone"))
		}
	default:
		errs = append(errs, fmt.Errorf("unknown cadence kind %d", c.Kind))
	}
	if c.BillingPeriods && c.Kind != CalendarMonth {
		errs = append(errs, fmt.Errorf("a %v cadence has no billing periods", c.Kind))
	}
	return errors.Join(errs...)
}

// At returns the window that contains t. c must be valid and t must be in [0, clock.MaxInstant].
// All divisions round down, as in the ThrottleKit contract.
func (c Cadence) At(t Millis) Window {
	if c.Kind == Fixed {
		start := c.Anchor + floorDiv(t-c.Anchor, c.Period)*c.Period
		return Window{start, start + c.Period}
	}
	if c.Kind == Never {
		return Window{0, max(NoEnd, t+1)} // The window must contain even the last instant of the clock.
	}
	d := c.dayAt(t)
	first, next := d, d+1
	switch c.Kind {
	case CalendarWeek:
		weekday := floorMod(d+4, 7) // 1970-01-01 was a Thursday
		first = d - floorMod(weekday-Millis(c.WeekStart), 7)
		next = first + 7
	case CalendarMonth:
		y, m := yearAndMonth(d)
		first, next = monthStart(12*y+m-1), monthStart(12*y+m)
	case CalendarQuarter:
		y, m := yearAndMonth(d)
		month := 12*y + (m-1)/3*3
		first, next = monthStart(month), monthStart(month+3)
	case CalendarYear:
		y, _ := yearAndMonth(d)
		first, next = firstOfMonth(y, 1), firstOfMonth(y+1, 1)
	}
	return Window{c.midnight(first), c.midnight(next)}
}

// dayAt returns the number of the calendar day that contains t, counted from 1970-01-01.
func (c Cadence) dayAt(t Millis) Millis {
	if c.Zone == "" {
		return floorDiv(t+Millis(c.OffsetMinutes)*minute, day)
	}
	offset, _ := c.Zone.offsetAt(t)
	d := floorDiv(t+offset, day)
	for c.midnight(d+1) <= t { // The clocks were set back across midnight, and the later day continues.
		d++
	}
	return d
}

// midnight returns the start of the calendar day d. A day that the zone skips starts together with
// the next.
func (c Cadence) midnight(d Millis) Millis {
	if c.Zone == "" {
		return d*day - Millis(c.OffsetMinutes)*minute
	}
	for t := d*day - maxOffset*minute; ; {
		offset, until := c.Zone.offsetAt(t)
		if start := max(t, d*day-offset); start < until {
			return start
		}
		t = until
	}
}

// monthStart returns the number of the first day of a month, which is counted from January of the year 0.
func monthStart(month Millis) Millis { return firstOfMonth(month/12, month%12+1) }

// floorDiv is ⌊a/b⌋ for b > 0.
func floorDiv(a, b Millis) Millis {
	q := a / b
	if a%b < 0 {
		q--
	}
	return q
}

// floorMod is a − b·⌊a/b⌋, in [0, b).
func floorMod(a, b Millis) Millis { return a - b*floorDiv(a, b) }

// yearAndMonth returns the year and the month (1 to 12) of day d, counted from 1970-01-01, in the
// proleptic Gregorian calendar. Internally years start in March, so that the leap day comes last
// (Hinnant, "chrono-Compatible Low-Level Date Algorithms").
func yearAndMonth(d Millis) (year, month Millis) {
	d += 719_468 // days from 0000-03-01
	era := floorDiv(d, 146_097)
	doe := d - era*146_097
	yoe := (doe - doe/1460 + doe/36_524 - doe/146_096) / 365
	doy := doe - (365*yoe + yoe/4 - yoe/100)
	m := (5*doy + 2) / 153 // 0 is March
	year = yoe + era*400
	if m < 10 {
		return year, m + 3
	}
	return year + 1, m - 9
}

// firstOfMonth returns the day number, counted from 1970-01-01, of the first of a month.
func firstOfMonth(year, month Millis) Millis {
	if month <= 2 {
		year--
		month += 12
	}
	era := floorDiv(year, 400)
	yoe := year - era*400
	doy := (153*(month-3) + 2) / 5
	doe := yoe*365 + yoe/4 - yoe/100 + doy
	return era*146_097 + doe - 719_468
}

// These constants determine the maximum lease TTL of a window; see Cadence.MaxLeaseTTL.
const (
	leaseTTLDivisor    = 20     // the TTL is the window length divided by this
	leaseTTLLowerBound = 30_000 // ms
)

// MaxLease is the upper bound, in ms, on the lease TTL of any window; see Cadence.MaxLeaseTTL.
const MaxLease Millis = 600_000

// MaxLeaseTTL returns how long a grant in one of c's windows may be spent before it must be
// renewed. That is a twentieth of the window, clamped to between 30 s and 10 min, and never more
// than maxTTL, the cluster's configured maximum.
//
// An edge that loses contact with the cluster can keep spending its credits for at least half of
// this time. After the full time no edge is still spending under an older response, even an edge
// that is unreachable.
func (c Cadence) MaxLeaseTTL(maxTTL Millis) Millis {
	length := c.Period
	if c.Kind != Fixed {
		length = day // Every other window is long enough to reach MaxLease.
	}
	return min(maxTTL, max(leaseTTLLowerBound, min(MaxLease, length/leaseTTLDivisor)))
}
