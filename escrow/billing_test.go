package escrow

import (
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/internal/testing/property"
)

func TestWindowsOfBillingPeriod(t *testing.T) {
	at := func(month time.Month, d int) Millis { return date(2027, month, d) + 15*60*minute }
	for name, c := range map[string]struct {
		period BillingPeriod
		// bounds has the starts of some consecutive windows, and the end of the last of them.
		bounds []Millis
	}{
		"a month":               {BillingPeriod{at(3, 10), at(4, 10)}, []Millis{at(3, 10), at(4, 10), at(5, 10)}},
		"a trial of a week":     {BillingPeriod{at(3, 10), at(3, 17)}, []Millis{at(3, 10), at(3, 17), at(4, 17)}},
		"30 days from February": {BillingPeriod{at(2, 10), at(3, 12)}, []Millis{at(2, 10), at(3, 12), at(4, 12)}},
		"45 days":               {BillingPeriod{at(3, 1), at(4, 15)}, []Millis{at(3, 1), at(4, 15)}},
		"46 days":               {BillingPeriod{at(3, 1), at(4, 16)}, []Millis{at(3, 1), at(4, 1), at(4, 16)}},
		"a quarter from a 31st": {BillingPeriod{at(1, 31), at(4, 30)}, []Millis{at(1, 31), at(2, 28), at(3, 31), at(4, 30), at(5, 31)}},
		"a month from a 31st":   {BillingPeriod{at(10, 31), at(11, 30)}, []Millis{at(11, 30), at(12, 31), at(13, 31), at(14, 29)}},
		"a month to a 31st":     {BillingPeriod{at(11, 30), at(12, 31)}, []Millis{at(11, 30), at(12, 31), at(13, 31)}},
		"a month from a 30th":   {BillingPeriod{at(1, 30), at(2, 28)}, []Millis{at(1, 30), at(2, 28), at(3, 30), at(4, 30)}},
		"a month from a 28th":   {BillingPeriod{at(1, 28), at(2, 28)}, []Millis{at(1, 28), at(2, 28), at(3, 28)}},
		"a quarter to a 31st":   {BillingPeriod{at(2, 28), at(5, 31)}, []Millis{at(2, 28), at(3, 28), at(4, 28), at(5, 31), at(6, 30)}},
		"a month from a 31st at midnight, without its end": {
			BillingPeriod{date(2027, 10, 31), date(2027, 11, 30) - 1000},
			[]Millis{date(2027, 10, 31), date(2027, 11, 30) - 1000, date(2027, 12, 31) - 1000},
		},
		"months after a 31st":    {BillingPeriod{at(1, 1), at(1, 31)}, []Millis{at(1, 31), at(2, 28), at(3, 31), at(4, 30)}},
		"a year without its end": {BillingPeriod{at(1, 5), at(13, 5) - 1000}, []Millis{at(11, 5), at(12, 5), at(13, 5) - 1000}},
	} {
		for i, end := range c.bounds[1:] {
			if want := (Window{c.bounds[i], end}); c.period.At(want.Start) != want || c.period.At(end-1) != want {
				t.Errorf("%s: got %v and %v, want %v", name, c.period.At(want.Start), c.period.At(end-1), want)
			}
		}
	}
}

func TestBillingWindowsHaveNoGaps(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		span := func(name string, days Millis) Millis {
			return Millis(rapid.Int64Range(0, int64(days)).Draw(t, name))*day + Millis(rapid.Int64Range(1, int64(day)).Draw(t, "ms"))
		}
		start := date(2027, 1, 1) + span("start", 1500)
		b, now := BillingPeriod{start, start + span("length", 800)}, start+span("now", 1000)
		w := b.At(now)
		isConsistent := w.Contains(now) && b.At(w.Start) == w && b.At(w.End).Start == w.End
		if !isConsistent || w.End-w.Start > MaxBillingWindow {
			t.Fatalf("the window of %v at %d is %v, and the next is %v", b, now, w, b.At(w.End))
		}
	})
}
