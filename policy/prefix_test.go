package policy

import (
	"strings"
	"testing"
)

// fleetBudget policies with the same prefix but different window lengths share no budget, and both
// file versions warn about that.
func TestPoolsOfOtherLengths(t *testing.T) {
	for _, version := range []string{"1", "2"} {
		f, err := Parse("f", []byte(`{"version": `+version+`, "limiters": {
			"a": {"fleetBudget": {"budget": 1, "windowMs": 1000, "prefix": "x"}},
			"b": {"fleetBudget": {"budget": 2, "windowMs": 1000, "prefix": "x"}},
			"c": {"fleetBudget": {"budget": 1, "windowMs": 2000, "prefix": "x"}}}}`))
		if err != nil || len(f.Warnings.List) != 1 || !strings.Contains(f.Warnings.Error(), "config.limiters[c].fleetBudget.prefix") {
			t.Errorf("version %s: %v, warnings %v", version, err, f.Warnings.List)
		}
		for _, p := range f.Policies {
			if p.Pool != "x" {
				t.Errorf("%s has pool %q", p.Name, p.Pool)
			}
		}
	}
}
