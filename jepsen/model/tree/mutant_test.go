package tree

import (
	"maps"
	"slices"
	"testing"

	"github.com/tkcoord/tkcoord/jepsen/mutant"
	"github.com/tkcoord/tkcoord/jepsen/mutant/active"
)

// TestMutant requires that the selected mutant is refuted by the world of TestHomes that names it, or else by
// one of the worlds of TestKeys.
func TestMutant(t *testing.T) {
	mutant.SkipUnlessSelected(t)
	worlds := slices.Collect(maps.Values(keyWorlds()))
	for _, h := range homeWorlds() {
		if slices.Contains(h.refutes, active.Name) {
			worlds = []*World{h.world}
		}
	}
	for _, w := range worlds {
		if res := explore(t, w); res.Violation != nil {
			t.Logf("found in %d steps: %s", len(res.Violation.Path.Actions), res.Violation.Violation)
			return
		}
	}
	t.Fatal("found nothing")
}

// TestWorldsNameTheirMutants checks that TestMutant is run with each mutant that a world must refute.
func TestWorldsNameTheirMutants(t *testing.T) {
	for _, h := range homeWorlds() {
		for _, name := range h.refutes {
			if bug, _ := mutant.Find(name); !slices.Contains(bug.Models, "jepsen/model/tree") {
				t.Errorf("the world %s must refute %s, but no such bug lists this model", h.name, name)
			}
		}
	}
}
