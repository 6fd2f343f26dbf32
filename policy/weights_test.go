package policy

import (
	"testing"

	"github.com/tkcoord/tkcoord/escrow/fair"
)

// An exact name takes precedence over all patterns, and a longer pattern over a shorter one.
func TestWeightsArePatterns(t *testing.T) {
	p := Policy{
		Sharing:  Sharing{Weights: WeightsOf(map[string]fair.Weight{"gold": 3000, "gold*": 2000, "eu-*": 1, "*": 7})},
		Patterns: SizesOf(map[string]Size{"eu-*": {Weight: 500}, "eu-gold-*": {Weight: 4000}}),
	}
	s := p.AllPatterns().Table()
	for tenant, want := range map[string]fair.Weight{
		"gold": 3000, "golden": 2000, "eu-": 500, "eu-gold-1": 4000, "eu-gold": 500, "us": 7, "": 7,
	} {
		if got := s.Match([]byte(tenant)).Weight; got != want {
			t.Errorf("%q weighs %d, want %d", tenant, got, want)
		}
	}
}
