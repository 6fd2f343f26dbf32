package policy

import (
	"strings"
	"testing"
)

// fleetBudget policies with the same prefix but different window lengths share no budget, and the parser warns about that.
func TestPoolsOfOtherLengths(t *testing.T) {
	f, err := Parse("f", []byte(`{"limiters": {
		"a": {"fleetBudget": {"budget": 1, "windowMs": 1000, "prefix": "x"}},
		"b": {"fleetBudget": {"budget": 2, "windowMs": 1000, "prefix": "x"}},
		"c": {"fleetBudget": {"budget": 1, "windowMs": 2000, "prefix": "x"}}}}`))
	if err != nil || len(f.Warnings.List) != 1 || !strings.Contains(f.Warnings.Error(), "config.limiters[c].fleetBudget.prefix") {
		t.Errorf("%v, warnings %v", err, f.Warnings.List)
	}
	for _, p := range f.Policies {
		if p.Counter != "x" {
			t.Errorf("%s has the counter %q", p.Name, p.Counter)
		}
	}
}

// A fleetBudget policy without a prefix uses its name as the prefix. If the name has an invalid
// length, only the name is reported.
func TestPoolOfInvalidName(t *testing.T) {
	for _, name := range []string{"", strings.Repeat("x", MaxNameLen+1)} {
		_, err := Parse("f", []byte(`{"limiters": {"`+name+`": {"fleetBudget": {"budget": 1, "windowMs": 1000}}}}`))
		if err == nil || !strings.Contains(err.Error(), "a name must have") || strings.Contains(err.Error(), "prefix") {
			t.Errorf("a name of %d bytes: %v, want an error about the name only", len(name), err)
		}
	}
}
