package run

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/jepsen/check"
	"github.com/tkcoord/tkcoord/jepsen/host"
	"github.com/tkcoord/tkcoord/jepsen/nemesis"
	"github.com/tkcoord/tkcoord/jepsen/report"
)

var (
	declares = regexp.MustCompile(`(?m)^\t(\w+) +Name = "([a-z-]+)"`)
	asks     = regexp.MustCompile(`mutant\.Active\(mutant\.(\w+)\)`)
)

// TestMutants: the product checks for every mutant that internal/mutant declares, so that none
// is lost in a rewrite, and every mutant has a scenario that must catch it.
func TestMutants(t *testing.T) {
	src, err := os.ReadFile("../../internal/mutant/mutant.go")
	if err != nil {
		t.Fatal(err)
	}
	asked := askedAbout(t)
	declared := declares.FindAllStringSubmatch(string(src), -1)
	// The mutant not-doubled is declared with those of the model checker, which must also find it.
	declared = append(declared, []string{"", "NotDoubled", "not-doubled"})
	if len(declared) != len(Mutants()) {
		t.Errorf("internal/mutant declares %d mutants, %d have a run", len(declared), len(Mutants()))
	}
	for _, m := range declared {
		constant, name := m[1], m[2]
		if !asked[constant] {
			t.Errorf("nothing in the program asks for %s", name)
		}
		if !slices.ContainsFunc(Mutants(), func(p Mutant) bool { return string(p.Name) == name }) {
			t.Errorf("%s has no run that must find it", name)
		}
	}
	for _, p := range Mutants() {
		if err := p.Scenario.Validate(); err != nil {
			t.Errorf("%s: %v", p.Name, err)
		}
		for _, v := range p.Verdicts {
			if !slices.ContainsFunc(check.Checkers(), func(c check.Checker) bool { return c.Name == v }) {
				t.Errorf("%s is to be found by %q, which is no verdict", p.Name, v)
			}
		}
	}
}

// askedAbout returns the names of the mutants that the product passes to mutant.Active.
func askedAbout(t *testing.T) map[string]bool {
	t.Helper()
	found := make(map[string]bool)
	for _, dir := range []string{"clock", "fsm", "escrow", "transport", "edge", "server/tier", "server/route", "federation"} {
		err := filepath.WalkDir(filepath.Join("../..", dir), func(path string, _ fs.DirEntry, err error) error {
			if err != nil || !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") {
				return err
			}
			text, err := os.ReadFile(path)
			for _, m := range asks.FindAllSubmatch(text, -1) {
				found[string(m[1])] = true
			}
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	return found
}

// TestCaught: another verdict that fails does not count.
func TestCaught(t *testing.T) {
	p := Mutant{Verdicts: []string{"I1 limit"}}
	result := func(failed ...string) (r report.Result) {
		for _, c := range check.Checkers() {
			r.Verdicts = append(r.Verdicts, check.Verdict{Name: c.Name, OK: !slices.Contains(failed, c.Name)})
		}
		return r
	}
	if p.Caught(result()) || p.Caught(result("I10 liveness")) || !p.Caught(result("I10 liveness", "I1 limit")) {
		t.Error("a mutant counts as found by the wrong verdicts")
	}
}

// TestMixKeepsToLoopback: what is drawn can be done without root, once power cuts are
// left out.
func TestMixKeepsToLoopback(t *testing.T) {
	cuts := 0
	for seed := range uint64(100) {
		s, left := RandomScenario(seed).Without(host.CanCutPower)
		cuts += len(left)
		s, _ = s.Without(host.CanHooks)
		if len(s.Requires()) > 0 {
			t.Errorf("seed %d: %v are left out, and %v is needed for %v", seed, left, s.Requires(), s.Nemeses)
		}
		for _, name := range s.Nemeses {
			if n, ok := nemesis.Find(name); !ok || len(n.Needs) > 0 {
				t.Errorf("seed %d draws %s, which needs %v", seed, name, n.Needs)
			}
		}
	}
	if cuts == 0 {
		t.Error("no power cut was drawn")
	}
}
