package sim

import (
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/jepsen/mutant"
)

// TestMutant requires that the oracle for G8 finds the selected mutant.
func TestMutant(t *testing.T) {
	mutant.SkipUnlessSelected(t)
	const seeds = 20
	for seed := range uint64(seeds) {
		if v := Run(Options{Seed: seed, Edges: 40, Span: 4 * time.Minute}).Violation; v != nil && strings.HasSuffix(v.What, "(G8)") {
			t.Logf("found by seed %d at %v: %s", seed, v.At, v.What)
			return
		}
	}
	t.Fatalf("%d seeds found no violation of G8", seeds)
}
