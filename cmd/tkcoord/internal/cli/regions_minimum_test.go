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
