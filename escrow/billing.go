package escrow

import "github.com/tkcoord/tkcoord/clock"

// A BillingPeriod is the current period of a subscription, as its payment provider reports it. The zero value stands for none.
// Otherwise, 0 < Start < End <= clock.MaxInstant.
//
// A period has one window for each of its months, rounded and at least one. They are counted from Start in UTC, and the last one
// ends at End. Whole months follow End, so that a quota renews even if the provider's next event is late.
//
// A short month moves no later renewal. If a period consists of whole months, the windows after it keep the later of the two days of the
// month that Start and End have: after a period from 31 October to 30 November, the next window ends on 31 December.
type BillingPeriod struct{ Start, End Millis }

const (
	// averageMonth is a twelfth of a year of 365.25 days.
	averageMonth Millis = 2_629_800_000
	// MaxBillingWindow bounds the length of a window of a BillingPeriod, which is less than about one and a half months.
	MaxBillingWindow = 50 * day
	// maxPeriodGap is by how much a provider may end a period before the next one begins. Some leave out the last second.
	maxPeriodGap = minute
)

// At returns the window that contains t, or the first window if t is before the period. b must not be zero, and t must be in
// [0, clock.MaxInstant].
func (b BillingPeriod) At(t Millis) Window {
	months := max(1, (b.End-b.Start+averageMonth/2)/averageMonth)
	if t >= b.End {
		return b.windowAfterEnd(t, months)
	}
	last := months - 1
	if n := wholeMonths(b.Start, max(t, b.Start)); n < last {
		return Window{addMonths(b.Start, n), addMonths(b.Start, n+1)}
	}
	return Window{addMonths(b.Start, last), b.End}
}

// windowAfterEnd is At for a time from End on. months is the number of the period's own windows.
func (b BillingPeriod) windowAfterEnd(t, months Millis) Window {
	gap := (b.Start%day - b.End%day + day) % day
	if gap > maxPeriodGap {
		gap = 0
	}
	from := b.End + gap
	if keepsDayOfStart := addMonths(b.Start, months) == from; keepsDayOfStart {
		from = b.Start
	}
	n := wholeMonths(from, t+gap)
	return Window{addMonths(from, n) - gap, min(addMonths(from, n+1)-gap, max(clock.MaxInstant, t+1))}
}

// WindowOfKey returns the window that contains t for a key with the given billing period, under the cadence c and its handover h.
// The period and h may be zero. t must be in [0, clock.MaxInstant].
func WindowOfKey(c Cadence, h Handover, period BillingPeriod, t Millis) Window {
	if c.BillingPeriods && period != (BillingPeriod{}) {
		return period.At(t)
	}
	return h.At(c, t)
}

// wholeMonths returns the highest n for which addMonths(from, n) is not after to.
func wholeMonths(from, to Millis) Millis {
	n := monthOf(to) - monthOf(from)
	if addMonths(from, n) > to {
		return n - 1
	}
	return n
}

// addMonths returns the same day of the month and time of day as t in UTC, n months later. If that month lacks the day, it uses
// the month's last day.
func addMonths(t, n Millis) Millis {
	month := monthOf(t)
	date := min(monthStart(month+n)+t/day-monthStart(month), monthStart(month+n+1)-1)
	return date*day + t%day
}

// monthOf returns the month that contains t in UTC, counted from January of the year 0.
func monthOf(t Millis) Millis {
	year, month := yearAndMonth(t / day)
	return 12*year + month - 1
}
