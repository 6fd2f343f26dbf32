//go:build mutants

package real

import "testing"

// TestMutant requires that a small world of recalls refutes the mutant of this build. Without one it fails:
//
//	go test -tags mutants -ldflags "-X github.com/tkcoord/tkcoord/internal/mutant.active=no-recall" ./jepsen/model/real -run Mutant -v
func TestMutant(t *testing.T) {
	w := Recalls()
	w.Leaders, w.Any = 1, 0
	res := explore(t, w, nil)
	if res.Violation == nil {
		t.Fatalf("found nothing, or this build has no mutant: %v", res)
	}
	t.Logf("found in %d steps: %s", len(res.Violation.Path.Actions), res.Violation.Violation)
}
