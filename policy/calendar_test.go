package policy

import (
	"slices"
	"strings"
	"testing"
)

func parseCalendarPolicy(text string) ([]Policy, error) {
	f, err := Parse("test", []byte("version: 2\nlimiters:\n  p: "+text+"\n"))
	return f.Policies, err
}

func TestCalendarsSurviveFormat(t *testing.T) {
	for _, text := range []string{
		"{strategy: quota, limit: 5, resetCadence: calendar-week, timezone: Etc/GMT+5, weekStartsOn: 0}",
		"{strategy: quota, limit: 5, resetCadence: calendar-month, timezone: Europe/Paris, billingDays: true}",
		"{tokenBudget: {budget: 5, resetCadence: calendar-month, timezone: Europe/Paris, billingDays: true}}",
		"{fleetBudget: {budget: 5, resetCadence: calendar-week, offsetMinutes: 60}}",
	} {
		all, err := parseCalendarPolicy(text)
		if err != nil || all[0].Validate() != nil {
			t.Fatalf("%s: %v", text, err)
		}
		if again, err := Parse("formatted", Format(all)); err != nil || !slices.Equal(again.Policies, all) {
			t.Errorf("%s changes when it is formatted: %v\n%s", text, err, Format(all))
		}
	}
}

func TestCalendarProblems(t *testing.T) {
	for text, want := range map[string]string{
		"{strategy: quota, limit: 5, resetCadence: calendar-day, timezone: Mars/Olympus}":          "unknown time zone",
		"{strategy: quota, limit: 5, resetCadence: calendar-day, timezone: 1}":                     "name of a time zone",
		"{strategy: quota, limit: 5, resetCadence: calendar-day, timezone: UTC, offsetMinutes: 5}": "keep one of the two",
		"{strategy: quota, limit: 5, resetCadence: calendar-day, billingDays: true}":               "does not use it",
		"{strategy: fixedWindow, limit: 5, period: 24h, timezone: UTC}":                            "does not use it",
		"{tokenBudget: {budget: 5, windowMs: 1000, timezone: UTC}}":                                "does not use it",
		"{tokenBudget: {budget: 5, windowMs: 1000, resetCadence: calendar-day}}":                   "keep one of the two",
		"{tokenBudget: {budget: 5, resetCadence: rolling}}":                                        "calendar-day",
		"{fleetBudget: {budget: 5, resetCadence: calendar-month, billingDays: true}}":              "needs a tokenBudget",
	} {
		if _, err := parseCalendarPolicy(text); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %q", text, err, want)
		}
	}
}

func TestPlanExplainsNewZone(t *testing.T) {
	for _, format := range []string{
		"{strategy: quota, limit: 5, resetCadence: calendar-day, ZONE}", "{tokenBudget: {budget: 5, resetCadence: calendar-day, ZONE}}",
	} {
		before, _ := parseCalendarPolicy(strings.Replace(format, "ZONE", "offsetMinutes: 60", 1))
		after, _ := parseCalendarPolicy(strings.Replace(format, "ZONE", "timezone: Europe/Paris", 1))
		if c := Plan(before, after, false)[0]; !slices.Equal(c.Notes, []string{noteZone}) {
			t.Errorf("got the plan\n%v", c)
		}
	}
}
