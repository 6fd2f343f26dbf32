package recovery

import (
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/jepsen/model"
)

func explore(t *testing.T, w World) *model.Result {
	t.Helper()
	res, err := model.Explore(t.Context(), &w, model.DefaultOptions())
	if err != nil {
		t.Fatal(err)
	}
	return res
}

// TestRefutations: each rule, broken alone, is refuted by a short run.
func TestRefutations(t *testing.T) {
	for _, r := range Refutations() {
		t.Run(string(r.Rule), func(t *testing.T) {
			t.Parallel()
			res := explore(t, r.Broken())
			if res.Violation == nil {
				t.Fatalf("not refuted: %v", res)
			}
			if n := len(res.Violation.Path.Actions); n != r.Steps || !strings.HasPrefix(res.Violation.Violation, r.Breaks) {
				t.Errorf("refuted in %d steps, want %d that break %q:\n%v", n, r.Steps, r.Breaks, res.Violation)
			}
		})
	}
}

// TestIntact: with all rules nothing is broken.
func TestIntact(t *testing.T) {
	for name, w := range map[string]World{"small": Small(), "jumping": Jumping(), "reopening": Reopening()} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			res := explore(t, w)
			if !res.Complete() || res.Violation != nil {
				t.Errorf("%v\n%v", res, res.Violation)
			}
			t.Logf("%d states", res.Distinct)
		})
	}
}
