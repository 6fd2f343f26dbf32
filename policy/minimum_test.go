package policy

import (
	"strings"
	"testing"
)

func TestRegionMinimumSetting(t *testing.T) {
	const hourly = "limit: 50, period: 1h, regionMinimum: 0.1"
	for _, spec := range []string{
		hourly,
		hourly + ", leasing: {}, failOpen: false, fleetLeases: true",
		hourly + ", leasing: {batch: 5}",
		hourly + ", overdraft: true",
		hourly + ", fairShare: true",
		"limit: 50, period: month, regionMinimum: 0.1",
	} {
		all := mustParse(t, nativeFile(spec))
		if got := all[0].MinimumCredits(); got != 5 {
			t.Errorf("%s: the minimum is %d, want 5", spec, got)
		}
		checkRoundTrip(t, all)
	}
	for _, tc := range []struct{ spec, want string }{
		{"limit: 50, period: 1h, regionMinimum: 10", "from 0 to 1"},
		{hourly + ", blockFor: 1m", "excludes blockFor"},
		{hourly + ", strategy: gcra", "fixed or calendar windows"},
		{hourly + ", concurrency: {limit: 5}", "no concurrency"},
		{hourly + ", windows: {s: {limit: 9, period: 1s}}", "excludes windows"},
		{hourly + ", counter: team", "excludes counter"},
		{"limit: 50, period: month, billingDays: true, regionMinimum: 0.1", "excludes billingDays"},
	} {
		checkRejected(t, nativeFile(tc.spec), tc.want)
	}
}

func TestPlanWarnsOfAZeroMinimum(t *testing.T) {
	for _, tc := range []struct{ keys, want string }{
		{"limit: 10", ""},
		{"limit: 5", "of the limit 5 rounds to zero"},
		{"limit: 3", "at least 0.333334"},
		{"limit: 50, plans: {free: {limit: 9}}", `the limit 9 of the plan "free"`},
		{"limit: 50, patterns: {'a*': {limit: 9}}", `the limit 9 of the pattern "a*"`},
	} {
		all := mustParse(t, nativeFile("period: 1h, regionMinimum: 0.1, "+tc.keys))
		notes := strings.Join(Plan(nil, all, false)[0].Notes, "\n")
		if !strings.Contains(notes, tc.want) || strings.Contains(notes, "rounds to zero") != (tc.want != "") {
			t.Errorf("%s: the notes are %q, want %q", tc.keys, notes, tc.want)
		}
	}
}
