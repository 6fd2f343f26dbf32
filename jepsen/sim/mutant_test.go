//go:build mutants

package sim

import (
	"strings"
	"testing"
	"time"
)

// TestMutant requires that the oracle for G8 finds the mutant of this build. Without one it fails:
//
//	go test -tags mutants -ldflags "-X github.com/tkcoord/tkcoord/internal/mutant.active=no-recall" ./jepsen/sim -run Mutant -v
func TestMutant(t *testing.T) {
	const seeds = 20
	for seed := range uint64(seeds) {
		if v := Run(Options{Seed: seed, Edges: 40, Span: 4 * time.Minute}).Violation; v != nil && strings.HasSuffix(v.What, "(G8)") {
			t.Logf("found by seed %d at %v: %s", seed, v.At, v.What)
			return
		}
	}
	t.Fatalf("%d seeds found no violation of G8, or this build has no mutant", seeds)
}
