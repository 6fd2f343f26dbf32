package policy

import (
	"maps"
	"testing"

	"github.com/tkcoord/tkcoord/escrow/fair"
)

// The weights of a fairEscrow block name tenants exactly, as in ThrottleKit, so they also take precedence over the patterns
// that a user adds to the converted policy.
func TestWeightsBecomeExactPatterns(t *testing.T) {
	patterns := mustParse(t, `{"limiters": {"p": {"fairEscrow": {"limit": 10, "windowMs": 1000,
		"weights": {"gold": 3, "tin": 0.5, "eu-*": 4, "a\\*": 5, "b\\\\c": 6}}}}}`)[0].Patterns
	added := nativeFile(`limit: 10, period: 1s, fairShare: true, patterns: {"*": {weight: 7}, 'c\\*': {weight: 8}, 'd\**': {weight: 9}}`)
	maps.Copy(patterns, mustParse(t, added)[0].Patterns)
	table := patterns.Table()
	for tenant, want := range map[string]fair.Weight{
		"gold": 3000, "golden": 7000, "tin": 500, "eu-*": 4000, "eu-1": 7000, `a\*`: 5000, "a*": 7000, `a\b`: 7000,
		`b\\c`: 6000, `b\c`: 7000, `c\x`: 8000, "d*x": 9000, "dx": 7000,
	} {
		if got := table.Match([]byte(tenant)).Weight; got != want {
			t.Errorf("%q weighs %d, want %d", tenant, got, want)
		}
	}
}
