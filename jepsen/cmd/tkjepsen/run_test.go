package main

import (
	"os"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/jepsen/host"
	"github.com/tkcoord/tkcoord/jepsen/nemesis"
	"github.com/tkcoord/tkcoord/jepsen/run"
)

// TestCheckStored judges the stored run of package check, which breaks rules.
func TestCheckStored(t *testing.T) {
	dir := t.TempDir()
	copyTree(t, "../../check/testdata/run", dir)
	out, err := execute(t, "check "+dir)
	if exitCode(err) != 1 || !strings.Contains(out, "FAIL I1 limit") || !strings.Contains(out, "again: tkjepsen run --seed 7") {
		t.Errorf("check: %v\n%s", err, out)
	}
	if _, err := execute(t, "check "+t.TempDir()); exitCode(err) != 2 {
		t.Errorf("an empty directory: %v, want status 2", err)
	}
}

func TestRunRefuses(t *testing.T) {
	for _, line := range []string{
		"run --workload nothing", "run --nemesis nothing", "run --workload hot --time 1s", "run --workload hot --nodes 0",
		"run --workload hot --edges 0", "run --workload hot --drift-ppm -1", "run surplus",
		"run --ci --only crash,nothing", "run --ci --except nothing", "run --ci --only crash --except crash", "run --ci --parallel 0",
		"run --ci --only=", "run --only crash", "run --except crash", "run --parallel 2",
		"mutants nothing",
		"mutants --models nothing",
		"mutants --models nosync",
	} {
		if out, err := execute(t, line); exitCode(err) != 2 {
			t.Errorf("%s: %v\n%s", line, err, out)
		}
	}
}

// standardScenarioNames returns the names of the scenarios that --ci runs with the given flags. It also
// checks that they have a fixed seed, and no verdicts that depend on the speed of the machine.
func standardScenarioNames(t *testing.T, flags ...string) (names []string) {
	t.Helper()
	f := runFlags{scenario: run.DefaultScenario()}
	c := newRunCommandWith(&f)
	if err := c.ParseFlags(append(flags, "--ci")); err != nil {
		t.Fatal(err)
	}
	scenarios, err := f.scenarios(c)
	if err != nil {
		t.Fatal(err)
	}
	for _, s := range scenarios {
		if s.Seed != 1 || !s.Untimed {
			t.Errorf("%s has seed %d and Untimed %v, want 1 and true", s.Name, s.Seed, s.Untimed)
		}
		names = append(names, s.Name)
	}
	return names
}

// The gate passes a list to --only, and the full run passes the same list to --except.
func TestOnlyAndExceptDivideTheStandardScenarios(t *testing.T) {
	all := standardScenarioNames(t)
	if len(all) != len(run.CI()) {
		t.Errorf("--ci runs %v, want all %d standard scenarios", all, len(run.CI()))
	}
	only, others := standardScenarioNames(t, "--only", "crash,homes"), standardScenarioNames(t, "--except", "crash,homes")
	if want := []string{"crash", "homes"}; !slices.Equal(only, want) {
		t.Errorf("--only selects %v, want %v", only, want)
	}
	if want := slices.DeleteFunc(all, func(name string) bool { return slices.Contains(only, name) }); !slices.Equal(others, want) {
		t.Errorf("--except selects %v, want %v", others, want)
	}
}

// TestCommandRepeatsScenario: the command line of a report asks for the same run.
func TestCommandRepeatsScenario(t *testing.T) {
	all := run.CI()
	for seed := range uint64(20) {
		all = append(all, run.RandomScenario(seed+1))
	}
	for _, s := range all {
		f := runFlags{scenario: run.DefaultScenario()}
		c := newRunCommandWith(&f)
		if err := c.ParseFlags(append(s.Flags(), "--name", s.Name)); err != nil {
			t.Fatal(err)
		}
		got, err := f.scenarios(c)
		if err != nil || len(got) != 1 || !reflect.DeepEqual(got[0], s) {
			t.Errorf("%q asks for %+v, %v, want %+v", s.Flags(), got, err, s)
		}
	}
}

// The standard scenarios cover every family of faults except power cuts, and every fault of
// packets. Both they and the scenarios that are drawn from a seed are valid.
func TestSelection(t *testing.T) {
	covered := map[string]bool{}
	for _, s := range run.CI() {
		if err := s.Validate(); err != nil {
			t.Errorf("%s: %v", s.Name, err)
		}
		for _, name := range s.Nemeses {
			for part := range strings.SplitSeq(name, "+") {
				n, _ := nemesis.Find(part)
				covered[n.Family()], covered[n.Name] = true, true
			}
		}
	}
	for _, n := range nemesis.All() {
		if slices.Contains(n.Needs, host.CanCutPower) {
			continue
		}
		if !covered[n.Family()] || slices.Contains(n.Needs, host.CanPackets) && !covered[n.Name] {
			t.Errorf("no standard scenario has a fault like %s", n.Name)
		}
	}
	for seed := range uint64(50) {
		s := run.RandomScenario(seed)
		if err := s.Validate(); err != nil || len(s.Nemeses) == 0 {
			t.Errorf("seed %d: %+v, %v", seed, s, err)
		}
		if again := run.RandomScenario(seed); !slices.Equal(again.Nemeses, s.Nemeses) || again.Workload != s.Workload {
			t.Errorf("seed %d draws %+v and then %+v", seed, s, again)
		}
	}
}

func copyTree(t *testing.T, from, to string) {
	t.Helper()
	if err := os.CopyFS(to, os.DirFS(from)); err != nil {
		t.Fatal(err)
	}
}
