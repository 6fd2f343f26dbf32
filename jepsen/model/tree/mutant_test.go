//go:build mutants

package tree

import "testing"

// TestMutant requires that one of the worlds of TestKeys refutes the mutant of this build. Without one it fails:
//
//	go test -tags mutants -ldflags "-X github.com/tkcoord/tkcoord/internal/mutant.active=minimum-of-policy" \
//		./jepsen/model/tree -run Mutant -v
func TestMutant(t *testing.T) {
	for _, w := range keyWorlds() {
		if res := explore(t, w); res.Violation != nil {
			t.Logf("found in %d steps: %s", len(res.Violation.Path.Actions), res.Violation.Violation)
			return
		}
	}
	t.Fatal("found nothing, or this build has no mutant")
}
