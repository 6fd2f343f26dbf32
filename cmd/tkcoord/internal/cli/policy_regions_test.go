package cli

import (
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/policy"
)

func TestPreviewNamesTheRegionsThatDelayAChange(t *testing.T) {
	parse := func(limit string) []policy.Policy {
		f, err := policy.Parse("test", []byte("version: 2\npolicies: {api: {strategy: fixedWindow, period: 1m, limit: "+limit+"}}"))
		if err != nil {
			t.Fatal(err)
		}
		return f.Policies
	}
	for want, region := range map[string]*tkcoordv1.RegionStatus{
		"":                           {Name: "eu", SilentMs: 1000},
		"eu has been silent for 12s": {Name: "eu", SilentMs: 12_000},
		"for up to 18s more":         {Name: "eu", SilentMs: 12_000},
	} {
		var p preview
		p.Changes = policy.Preview(parse("100"), parse("20"), false)
		before := len(p.Changes[0].Notes)
		p.warnOfDelays([]*tkcoordv1.RegionStatus{region})
		if got := strings.Join(p.Changes[0].Notes[before:], "\n"); !strings.Contains(got, want) || want == "" && got != "" {
			t.Errorf("%v: got %q, want %q", region, got, want)
		}
	}
}

func TestPreviewWarnsOfASilentHome(t *testing.T) {
	f, err := policy.Parse("limits.yaml", []byte("version: 2\npolicies: {api: {limit: 40, period: day}}"))
	if err != nil {
		t.Fatal(err)
	}
	lowered := f.Policies[0]
	lowered.Limit = 20
	change := policy.Change{Kind: policy.Update, Name: "api", Old: f.Policies[0], New: lowered}
	home := &tkcoordv1.RegionStatus{Name: "eu", SilentMs: 3_600_000, DelegatedKeys: 1}
	if note := delayNote(&change, home); !strings.Contains(note, "half of the old limit") {
		t.Errorf("the note is %q", note)
	}
}
