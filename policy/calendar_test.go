package policy

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/escrow"
)

func TestCalendars(t *testing.T) {
	for _, tc := range []struct {
		keys string
		want escrow.Cadence // without its Zone
		zone string
	}{
		{"period: day", escrow.Cadence{Kind: escrow.CalendarDay}, ""},
		{"period: quarter", escrow.Cadence{Kind: escrow.CalendarQuarter}, ""},
		{"period: year, timezone: UTC", escrow.Cadence{Kind: escrow.CalendarYear}, "UTC"},
		{"period: month, timezone: Europe/Paris, billingPeriods: true, overdraft: true",
			escrow.Cadence{Kind: escrow.CalendarMonth, BillingPeriods: true}, "Europe/Paris"},
		{"period: week", escrow.Cadence{Kind: escrow.CalendarWeek, WeekStart: 1}, ""},
		{"period: week, weekStartsOn: sunday, timezone: Etc/GMT+5", escrow.Cadence{Kind: escrow.CalendarWeek}, "Etc/GMT+5"},
		{"period: week, weekStartsOn: wednesday", escrow.Cadence{Kind: escrow.CalendarWeek, WeekStart: 3}, ""},
		{"period: week, weekStartsOn: saturday", escrow.Cadence{Kind: escrow.CalendarWeek, WeekStart: 6}, ""},
		{"period: week, weekStartsOn: 0", escrow.Cadence{Kind: escrow.CalendarWeek}, ""},
		{`period: day, timezone: "+00:00"`, escrow.Cadence{Kind: escrow.CalendarDay}, ""},
		{`period: day, timezone: "+05:45", counter: team`, escrow.Cadence{Kind: escrow.CalendarDay, OffsetMinutes: 345}, ""},
		{`period: day, timezone: "-00:30"`, escrow.Cadence{Kind: escrow.CalendarDay, OffsetMinutes: -30}, ""},
		{`period: day, timezone: "-09:30"`, escrow.Cadence{Kind: escrow.CalendarDay, OffsetMinutes: -570}, ""},
		{`period: day, timezone: "-14:00"`, escrow.Cadence{Kind: escrow.CalendarDay, OffsetMinutes: -840}, ""},
		{"period: day, timezone: +14:00", escrow.Cadence{Kind: escrow.CalendarDay, OffsetMinutes: 840}, ""},
	} {
		all := mustParse(t, nativeFile("limit: 5, "+tc.keys))
		got, zone := all[0].Cadence, all[0].Cadence.Zone.Name()
		got.Zone = ""
		if got != tc.want || zone != tc.zone {
			t.Errorf("%s: got %+v in the zone %q, want %+v in %q", tc.keys, got, zone, tc.want, tc.zone)
		}
		checkRoundTrip(t, all)
	}
}

func TestCalendarProblems(t *testing.T) {
	const badOffset = `or an offset from "-14:00" to "+14:00"`
	for _, tc := range []struct{ keys, want string }{
		{"period: day, timezone: Mars/Olympus", "unknown time zone"},
		{"period: day, timezone: 1", "name of a time zone"},
		{`period: day, timezone: "+14:01"`, badOffset},
		{`period: day, timezone: "-15:00"`, badOffset},
		{`period: day, timezone: "+01:60"`, badOffset},
		{`period: day, timezone: "+1"`, badOffset},
		{"period: week, weekStartsOn: 7", "from 0 to 6"},
		{"period: week, weekStartsOn: weekend", "must be one of sunday, monday,"},
		{"period: month, weekStartsOn: monday", "does not use it"},
		{"period: day, billingPeriods: true", "does not use it"},
		{"period: week, billingPeriods: true", "does not use it"},
		{"period: 24h, timezone: UTC", "does not use it"},
		{"period: rolling", "or day, week, month, quarter, year or never"},
		{"period: day, strategy: gcra", "only the strategy fixedWindow follows the calendar"},
		{"period: day, fairShare: true", "with a duration as its period"},
		{"period: month, billingPeriods: true, counter: team", "excludes billingPeriods"},
	} {
		checkRejected(t, nativeFile("limit: 5, "+tc.keys), tc.want)
	}
}

func TestPreviewExplainsNewZone(t *testing.T) {
	for _, base := range []string{"limit: 5, period: day, ", "limit: 5, period: quarter, overdraft: true, "} {
		before, after := mustParse(t, nativeFile(base+`timezone: "+01:00"`)), mustParse(t, nativeFile(base+"timezone: Europe/Paris"))
		if c := Preview(before, after, false)[0]; !slices.Equal(c.Notes, []string{noteZone}) {
			t.Errorf("got the plan\n%v", c)
		}
	}
}

// A window that silently began its days in UTC would surprise whoever has given the policy a time zone.
func TestWindowOfAPolicyWithAZoneNeedsItsOwn(t *testing.T) {
	const file = "policies: {p: {limit: 9, period: month, timezone: Asia/Tokyo, " +
		"windows: {w: {limit: 3, period: day%s}, smooth: {strategy: gcra, limit: 1, period: 1s}}}}"
	const advice = `timezone: "Asia/Tokyo"`
	if _, err := Parse("", fmt.Appendf(nil, file, "")); err == nil || !strings.Contains(err.Error(), "write `"+advice+"`") {
		t.Errorf("got %v, want the advice %s", err, advice)
	}
	for _, zone := range []string{advice, `timezone: "+00:00"`} {
		policies := mustParse(t, fmt.Sprintf(file, ", "+zone))
		if again := mustParse(t, string(Format(policies))); !equalPolicies(again, policies) {
			t.Errorf("%s: the formatted file has other policies:\n%s", zone, Format(policies))
		}
	}
}
