package policy

import (
	"testing"

	"github.com/tkcoord/tkcoord/escrow/fair"
)

// An exact name takes precedence over all patterns, and a longer pattern over a shorter one.
func TestWeightTable(t *testing.T) {
	s := WeightsOf(map[string]fair.Weight{"gold": 3000, "gold*": 2000, "eu-*": 500, "eu-gold-*": 4000, "*": 7}).Table()
	for tenant, want := range map[string]fair.Weight{
		"gold": 3000, "golden": 2000, "eu-": 500, "eu-gold-1": 4000, "eu-gold": 500, "us": 7, "": 7,
	} {
		if got := s.Lookup([]byte(tenant)); got != want {
			t.Errorf("%q weighs %d, want %d", tenant, got, want)
		}
	}
	if got := Weights("").Table().Lookup([]byte("a")); got != fair.One {
		t.Errorf("without weights a tenant weighs %d", got)
	}
}
