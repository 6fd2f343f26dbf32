package policy

import (
	"strings"
	"testing"
)

func parseOnePolicy(text string) ([]Policy, error) {
	f, err := Parse("test", []byte("version: 2\nlimiters: {p: {"+text+"}}"))
	if err != nil {
		return nil, err
	}
	return f.Policies, nil
}

func TestRegionMinimumSetting(t *testing.T) {
	const hourly = "strategy: fixedWindow, limit: 50, period: 1h, "
	for text, wantErr := range map[string]string{
		hourly + "regionMinimum: 0.1":                                                       "",
		hourly + "federated: {regionMinimum: 0.1}":                                          "",
		hourly + "twoTier: {mode: leased, batch: 5}, regionMinimum: 0.1":                    "",
		"strategy: quota, limit: 50, resetCadence: calendar-month, regionMinimum: 0.1":      "",
		"tokenBudget: {budget: 50, windowMs: 1000}, regionMinimum: 0.1":                     "",
		"fleetBudget: {budget: 50, windowMs: 1000, regionMinimum: 0.1}":                     "",
		"fairEscrow: {limit: 50, windowMs: 1000, regionMinimum: 0.1}":                       "",
		hourly + "regionMinimum: 10":                                                        "from 0 to 1",
		hourly + "regionMinimum: 0.1, federated: {regionMinimum: 0.2}":                      "remove one",
		hourly + "regionMinimum: 0.1, blockFor: 1m":                                         "excludes blockFor",
		"strategy: gcra, limit: 50, period: 1h, regionMinimum: 0.1":                         "fixed or calendar windows",
		hourly + "regionMinimum: 0.1, windows: {s: {strategy: gcra, limit: 9, period: 1s}}": `the window "s"`,
	} {
		all, err := parseOnePolicy(text)
		if wantErr != "" || err != nil {
			if wantErr == "" || err == nil || !strings.Contains(err.Error(), wantErr) {
				t.Errorf("%s: got the error %v, want %q", text, err, wantErr)
			}
			continue
		}
		if again, err := Parse("formatted", Format(all)); err != nil || again.Policies[0] != all[0] || all[0].MinimumCredits() != 5 {
			t.Errorf("%s: the minimum is %d, and the formatted policy gives %v", text, all[0].MinimumCredits(), err)
		}
	}
}

func TestPlanWarnsOfAZeroMinimum(t *testing.T) {
	const base = "strategy: fixedWindow, period: 1h, regionMinimum: 0.1, "
	for text, want := range map[string]string{
		"limit: 10":                            "",
		"limit: 5":                             "of the limit 5 rounds to zero",
		"limit: 3":                             "at least 0.333334",
		"limit: 50, plans: {free: {limit: 9}}": `the limit 9 of the plan "free"`,
		"limit: 50, patterns: {'a*': {limit: 9}}":                                `the limit 9 of the pattern "a*"`,
		"limit: 50, windows: {s: {strategy: fixedWindow, limit: 2, period: 1s}}": `the limit 2 in the window "s"`,
	} {
		all, err := parseOnePolicy(base + text)
		if err != nil {
			t.Fatal(err)
		}
		notes := strings.Join(Plan(nil, all, false)[0].Notes, "\n")
		if !strings.Contains(notes, want) || strings.Contains(notes, "rounds to zero") != (want != "") {
			t.Errorf("%s: the notes are %q, want %q", text, notes, want)
		}
	}
}
