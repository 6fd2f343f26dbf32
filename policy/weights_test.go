package policy

import (
	"testing"

	"github.com/tkcoord/tkcoord/escrow/fair"
)

// The weights of a fairEscrow block name tenants exactly, as in ThrottleKit. An entry of patterns replaces the weight
// of the same tenant.
func TestWeightsBecomeExactPatterns(t *testing.T) {
	p := mustParse(t, `version: 2
limiters:
  p:
    fairEscrow: {limit: 10, windowMs: 1000, weights: {gold: 3, tin: 2, "eu-*": 4, 'a\*': 5, 'b\\c': 6}}
    patterns: {tin: {weight: 0.5}, "*": {weight: 7}, 'c\\*': {weight: 8}, 'd\**': {weight: 9}}
`)[0]
	table := p.Patterns.Table()
	for tenant, want := range map[string]fair.Weight{
		"gold": 3000, "golden": 7000, "tin": 500, "eu-*": 4000, "eu-1": 7000, `a\*`: 5000, "a*": 7000, `a\b`: 7000,
		`b\\c`: 6000, `b\c`: 7000, `c\x`: 8000, "d*x": 9000, "dx": 7000,
	} {
		if got := table.Match([]byte(tenant)).Weight; got != want {
			t.Errorf("%q weighs %d, want %d", tenant, got, want)
		}
	}
}
