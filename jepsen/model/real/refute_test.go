package real

import (
	"os"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/jepsen/model"
)

func explore(t *testing.T, w World, set func(*model.Options)) *model.Result {
	t.Helper()
	if err := w.Validate(); err != nil {
		t.Fatal(err)
	}
	opt := model.DefaultOptions()
	opt.Symmetry = true
	if set != nil {
		set(&opt)
	}
	res, err := model.Explore(t.Context(), &w, opt)
	if err != nil {
		t.Fatal(err)
	}
	return res
}

// Each rule, broken alone, is refuted by a short run; the same world with the
// rule has none.
func TestRefutations(t *testing.T) {
	for _, r := range Refutations() {
		t.Run(string(r.Rule), func(t *testing.T) {
			t.Parallel()
			broken := r.Broken()
			res := explore(t, broken, nil)
			if res.Violation == nil {
				t.Fatalf("not refuted: %v", res)
			}
			if n := len(res.Violation.Path.Actions); n != r.Steps || !strings.HasPrefix(res.Violation.Violation, r.Breaks) {
				t.Errorf("refuted in %d steps, want %d that break %q:\n%v", n, r.Steps, r.Breaks, res.Violation)
			}
			if _, err := model.Replay(&broken, res.Violation.Path); err != nil {
				t.Errorf("the counterexample does not replay: %v", err)
			}
			intact := explore(t, r.Intact, nil)
			if !intact.Complete() || intact.Violation != nil {
				t.Errorf("the intact world: %v\n%v", intact, intact.Violation)
			}
			t.Logf("%d steps after %d states; intact %d states", len(res.Violation.Path.Actions), res.Distinct, intact.Distinct)
		})
	}
}

// Every rule has a refutation, and each rule that docs/verification.md shows as an example has the
// result that TestRefutations requires.
func TestRulesAreDocumented(t *testing.T) {
	page, err := os.ReadFile("../../../docs/verification.md")
	if err != nil {
		t.Fatal(err)
	}
	refutations := make(map[Rule]Refutation)
	for _, r := range Refutations() {
		refutations[r.Rule] = r
	}
	for _, rule := range Rules() {
		if _, ok := refutations[rule]; !ok {
			t.Errorf("nothing refutes a world without %s", rule)
		}
	}
	rows := regexp.MustCompile("(?m)^\\| `([^`]+)` \\|[^|]*\\| (\\d+) \\| (.*)").FindAllStringSubmatch(string(page), -1)
	if len(rows) == 0 {
		t.Error("docs/verification.md shows no rule")
	}
	for _, row := range rows {
		r, ok := refutations[Rule(row[1])]
		if !ok || row[2] != strconv.Itoa(r.Steps) || !strings.HasPrefix(row[3], r.Breaks) {
			t.Errorf("docs/verification.md has a row that matches no refutation: %s", row[0])
		}
	}
}
