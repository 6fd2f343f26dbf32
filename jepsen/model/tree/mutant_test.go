//go:build mutants

package tree

import (
	"maps"
	"slices"
	"testing"

	"github.com/tkcoord/tkcoord/internal/mutant"
)

// TestMutant requires that the mutant of this build is refuted by the world of TestHomes that names it, or else by one of the
// worlds of TestKeys. Without a mutant it fails:
//
//	go test -tags mutants -ldflags "-X github.com/tkcoord/tkcoord/internal/mutant.active=keys-unrecovered" \
//		./jepsen/model/tree -run Mutant -v
func TestMutant(t *testing.T) {
	worlds := slices.Collect(maps.Values(keyWorlds()))
	for _, h := range homeWorlds() {
		if slices.ContainsFunc(h.refutes, mutant.Active) {
			worlds = []*World{h.world}
		}
	}
	for _, w := range worlds {
		if res := explore(t, w); res.Violation != nil {
			t.Logf("found in %d steps: %s", len(res.Violation.Path.Actions), res.Violation.Violation)
			return
		}
	}
	t.Fatal("found nothing, or this build has no mutant")
}
