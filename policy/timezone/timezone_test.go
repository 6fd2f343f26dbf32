package timezone

import (
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/escrow"
)

// A day starts when the zone's clocks first show its date, and the days have neither gaps nor overlaps.
// That includes skipped and repeated midnights, shifts of half an hour, and a skipped day.
func TestDaysAgreeWithPackageTime(t *testing.T) {
	for _, name := range []string{
		"UTC", "Europe/Paris", "America/Sao_Paulo", "America/Havana", "Asia/Beirut", "Australia/Lord_Howe", "Pacific/Apia",
		"America/St_Johns", "Africa/Casablanca", "Asia/Kathmandu", "Pacific/Kiritimati", "Etc/GMT+12",
	} {
		zone, err := Compile(name)
		if err != nil {
			t.Fatal(err)
		}
		location, err := time.LoadLocation(name)
		if err != nil {
			t.Fatal(err)
		}
		dateAt := func(at escrow.Millis) int {
			y, m, d := time.UnixMilli(int64(at)).In(location).Date()
			return y*10_000 + int(m)*100 + d
		}
		c := escrow.Cadence{Kind: escrow.CalendarDay, Zone: zone}
		years := [][2]int{{firstYear, 2030}, {2062, 2066}, {endYear - 4, endYear}}
		for _, span := range years {
			w := c.At(escrow.Millis(time.Date(span[0], 1, 3, 0, 0, 0, 0, time.UTC).UnixMilli()))
			for dateAt(w.End) < span[1]*10_000 {
				if dateAt(w.Start-1) >= dateAt(w.Start) || dateAt(w.End-1) != dateAt(w.Start) {
					t.Fatalf("%s: the window %v is not the day %d", name, w, dateAt(w.Start))
				}
				next := c.At(w.End)
				// St. John's used to set its clocks back at 00:01, so the previous date came back for an hour.
				if next.Start != w.End || c.At(w.End-1) != w || c.At(w.Start+120_000) != w {
					t.Fatalf("%s: the window %v is followed by %v, or does not contain its instants", name, w, next)
				}
				w = next
			}
		}
	}
}

func TestWeeksAndMonthsFollowDaylightSaving(t *testing.T) {
	zone, err := Compile("Europe/Paris")
	if err != nil {
		t.Fatal(err)
	}
	utc := func(month time.Month, day, hour int) escrow.Millis {
		return escrow.Millis(time.Date(2027, month, day, hour, 0, 0, 0, time.UTC).UnixMilli())
	}
	for c, want := range map[escrow.Cadence]escrow.Window{
		{Kind: escrow.CalendarDay, Zone: zone}:                {Start: utc(3, 27, 23), End: utc(3, 28, 22)},
		{Kind: escrow.CalendarWeek, Zone: zone, WeekStart: 1}: {Start: utc(3, 21, 23), End: utc(3, 28, 22)},
		{Kind: escrow.CalendarMonth, Zone: zone}:              {Start: utc(2, 28, 23), End: utc(3, 31, 22)},
	} {
		if got := c.At(utc(3, 28, 12)); got != want {
			t.Errorf("%v: got %v, want %v", c.Kind, got, want)
		}
	}
	if len(zone) > 100 {
		t.Errorf("the zone takes %d bytes, want at most 100", len(zone))
	}
}

func TestCompileRefusesOtherNames(t *testing.T) {
	for _, name := range []string{
		"", "Local", "localtime", "right/Europe/Paris", "Europe", "Europe/Pari", "../etc/passwd", "+01:00", strings.Repeat("A", 100),
	} {
		if z, err := Compile(name); err == nil || !strings.Contains(err.Error(), "unknown time zone") {
			t.Errorf("Compile(%q) = %q, %v", name, z, err)
		}
	}
}
