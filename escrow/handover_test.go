package escrow

import (
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/internal/testing/property"
)

func date(year int, month time.Month, d int) Millis {
	return Millis(time.Date(year, month, d, 0, 0, 0, 0, time.UTC).UnixMilli())
}

// However often the offset changes, the current window keeps its end, the next one starts there, and no
// window is much shorter or longer than its unit.
func TestHandoverKeepsWindows(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		c := Cadence{Kind: rapid.SampledFrom([]Kind{CalendarDay, CalendarWeek, CalendarMonth}).Draw(t, "kind")}
		lengths := map[Kind][2]Millis{
			CalendarDay: {day / 2, 3 * day / 2}, CalendarWeek: {5 * day, 9 * day}, CalendarMonth: {26 * day, 33 * day},
		}
		now := date(2027, 1, 10)
		var h Handover
		w := h.At(c, now)
		for range 20 {
			if rapid.Bool().Draw(t, "change") {
				after := c
				after.OffsetMinutes = rapid.Int32Range(-maxOffset, maxOffset).Draw(t, "offset")
				h, c = h.Change(c, after, now), after
			}
			now = Millis(rapid.Int64Range(int64(now), int64(w.End-1)).Draw(t, "now"))
			if got := h.At(c, now); got != w {
				t.Fatalf("at %d the window is %v, want %v", now, got, w)
			}
			if rapid.Bool().Draw(t, "next") {
				now, w = w.End, h.At(c, w.End)
				if length := w.End - w.Start; w.Start != now || length < lengths[c.Kind][0] || length > lengths[c.Kind][1] {
					t.Fatalf("the window after %d is %v", now, w)
				}
			}
		}
	})
}

// A zone from a request either is refused, or divides time into windows.
func TestArbitraryZones(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		now := date(2027, 1, 10)
		var transitions []Transition
		for at := now - 2*day; at < now+2*day; at += minute * Millis(rapid.IntRange(200, 2000).Draw(t, "gap")) {
			transitions = append(transitions, Transition{at, rapid.Int32Range(-maxOffset, maxOffset).Draw(t, "offset")})
		}
		z := NewZone("Test", 0, transitions)
		c := Cadence{Kind: CalendarDay, Zone: z[:len(z)-rapid.IntRange(0, 2).Draw(t, "cut")]}
		if (c.Validate() == nil) != (c.Zone == z) {
			t.Fatalf("zone %q: %v", c.Zone, c.Validate())
		}
		if c.Zone != z {
			return
		}
		if w := c.At(now); !w.Contains(now) || c.At(w.End).Start != w.End || c.At(w.Start) != w {
			t.Fatalf("the window at %d is %v, and the next is %v", now, w, c.At(w.End))
		}
	})
}
