package real

import (
	"maps"
	"slices"
	"testing"

	"github.com/tkcoord/tkcoord/jepsen/mutant"
)

// TestMutant requires that a small world of pending units, recalls or keys refutes the selected mutant.
func TestMutant(t *testing.T) {
	mutant.SkipUnlessSelected(t)
	w := Recalls()
	w.Leaders, w.Any = 1, 0
	worlds := keyWorlds()
	worlds["recalls"] = w
	for name, w := range pendingWorlds() {
		w.replayOnly = true // A mutant must exceed the limit or corrupt the ledger, and not only differ from the rule.
		worlds["about pending units: "+name] = w
	}
	for _, name := range slices.Sorted(maps.Keys(worlds)) {
		if res := explore(t, worlds[name], nil); res.Violation != nil {
			t.Logf("found in the world %q in %d steps: %s", name, len(res.Violation.Path.Actions), res.Violation.Violation)
			return
		}
	}
	t.Fatal("found nothing")
}
