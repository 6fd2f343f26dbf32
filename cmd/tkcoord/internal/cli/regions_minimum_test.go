package cli

import (
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/policy"
)

func TestPlanNamesTheRegionsThatDelayAChange(t *testing.T) {
	parse := func(limit string) []policy.Policy {
		f, err := policy.Parse("test", []byte("version: 2\npolicies: {api: {strategy: fixedWindow, period: 1m, limit: "+limit+"}}"))
		if err != nil {
			t.Fatal(err)
		}
		return f.Policies
	}
	minimum := []*tkcoordv1.RegionHolding{{Policy: "api", Minimum: 25}}
	for want, region := range map[string]*tkcoordv1.RegionStatus{
		"": {Name: "eu", SilentMs: 1000},
		"eu may spend its old guaranteed minimum of 25":             {Name: "eu", SilentMs: 1000, Holdings: minimum},
		"eu has been silent for 12s":                                {Name: "eu", SilentMs: 12_000},
		"for up to 18s more":                                        {Name: "eu", SilentMs: 12_000},
		"however long that takes, it goes on admitting its guarant": {Name: "eu", SilentMs: 600_000, Holdings: minimum},
	} {
		var p plan
		p.Changes = policy.Plan(parse("100"), parse("20"), false)
		before := len(p.Changes[0].Notes)
		p.warnOfDelays([]*tkcoordv1.RegionStatus{region})
		if got := strings.Join(p.Changes[0].Notes[before:], "\n"); !strings.Contains(got, want) || want == "" && got != "" {
			t.Errorf("%v: got %q, want %q", region, got, want)
		}
	}
}

func TestPlanStatesTheCostsOfAMinimum(t *testing.T) {
	three := []*tkcoordv1.RegionStatus{{}, {}, {}, {Removed: true}, {Draining: true}}
	const sizes = "regionMinimum: 0.1, plans: {pro: {limit: 1000}}, patterns: {'trial-*': {limit: 50}}"
	for _, tc := range []struct {
		settings string
		regions  []*tkcoordv1.RegionStatus
		want     string
	}{
		{"regionMinimum: 0", three, ""},
		{"regionMinimum: 0.001", three, "get no home region"},
		{"regionMinimum: 0.1", nil, "withholds 10 of each key's limit for each region, even while all links are up; there is no region"},
		{"regionMinimum: 0.1", three, "30 in all (regions: 3)"},
		{"regionMinimum: 0.1", three, "limit 100, a key gets at most 80 in a single region, or 70 at the root"},
		{"regionMinimum: 0.4", three, "at most 40 in a single region, or 0 at the root"},
		{"regionMinimum: 0.1, fairShare: true", three, "all tenants together get at most 80"},
		{sizes, three, `1000 of the plan "pro", a key gets at most 990 in a single region, or 985`},
		{sizes, three, `50 of the pattern "trial-*", a key gets at most 40 in a single region, or 35`},
	} {
		f, err := policy.Parse("test", []byte("version: 2\npolicies: {api: {period: 1m, limit: 100, "+tc.settings+"}}"))
		if err != nil {
			t.Fatal(err)
		}
		var p plan
		p.Changes = policy.Plan(nil, f.Policies, false)
		p.Changes[0].Notes = nil
		p.explainMinimums(tc.regions)
		if got := strings.Join(p.Changes[0].Notes, "\n"); !strings.Contains(got, tc.want) || tc.want == "" && got != "" {
			t.Errorf("%s: got %q, want %q", tc.settings, got, tc.want)
		}
	}
}

func TestPlanWarnsOfASilentHome(t *testing.T) {
	f, err := policy.Parse("limits.yaml", []byte("version: 2\npolicies: {api: {limit: 40, period: day}}"))
	if err != nil {
		t.Fatal(err)
	}
	lowered := f.Policies[0]
	lowered.Limit = 20
	change := policy.Change{Kind: policy.Update, Name: "api", Old: f.Policies[0], New: lowered}
	home := &tkcoordv1.RegionStatus{Name: "eu", SilentMs: 3_600_000, DelegatedKeys: 1}
	if note := delayNote(&change, home, 0); !strings.Contains(note, "half of the old limit") {
		t.Errorf("the note is %q", note)
	}
}
