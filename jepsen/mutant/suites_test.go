package mutant_test

import (
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/tkcoord/tkcoord/jepsen/mutant"
	"github.com/tkcoord/tkcoord/jepsen/run"
	"github.com/tkcoord/tkcoord/jepsen/upgrade"
)

// TestEveryBugHasASuite checks that some suite must find each bug, and that the suites name only bugs that exist.
func TestEveryBugHasASuite(t *testing.T) {
	named := []string{upgrade.Mutant}
	for _, m := range run.Mutants() {
		named = append(named, m.Name)
	}
	for _, name := range named {
		if _, ok := mutant.Find(name); !ok {
			t.Errorf("a suite must find the bug %s, which has no file", name)
		}
	}
	for _, bug := range mutant.Bugs() {
		if len(bug.Models) == 0 && !slices.Contains(named, bug.Name) {
			t.Errorf("no suite must find the bug %s", bug.Name)
		}
		for _, dir := range bug.Models {
			if _, err := os.Stat(filepath.Join("../..", dir, "mutant_test.go")); err != nil {
				t.Errorf("the bug %s names the model %s: %v", bug.Name, dir, err)
			}
		}
	}
}
