package run

import (
	"slices"
	"testing"

	"github.com/tkcoord/tkcoord/jepsen/check"
	"github.com/tkcoord/tkcoord/jepsen/host"
	"github.com/tkcoord/tkcoord/jepsen/nemesis"
	"github.com/tkcoord/tkcoord/jepsen/report"
)

// TestMutants checks that each mutant has a valid scenario and verdicts that exist.
func TestMutants(t *testing.T) {
	checkers := slices.Concat(check.Checkers(), check.BlackBoxCheckers())
	for _, p := range Mutants() {
		if err := p.Scenario.Validate(); err != nil {
			t.Errorf("%s: %v", p.Name, err)
		}
		for _, v := range p.Verdicts {
			if !slices.ContainsFunc(checkers, func(c check.Checker) bool { return c.Name == v }) {
				t.Errorf("%s is to be found by %q, which is no verdict", p.Name, v)
			}
		}
	}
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
