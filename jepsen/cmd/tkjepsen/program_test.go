package main

import (
	"os"
	"runtime/debug"
	"slices"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/jepsen/host"
	"github.com/tkcoord/tkcoord/jepsen/run"
)

func TestProgramFromBuildInformation(t *testing.T) {
	for tags, noHooks := range map[string]bool{"": true, "nofaults": true, "faults": false, "faults,slow": false} {
		p, err := newProgram("/bin/tkcoord", &debug.BuildInfo{
			Path: host.Program, Main: debug.Module{Version: "v0.1.0"},
			Settings: []debug.BuildSetting{{Key: "-tags", Value: tags}, {Key: "vcs.revision", Value: "abc"}},
		}, "")
		if want := (program{"/bin/tkcoord", noHooks, "0.1.0", "abc"}); err != nil || p != want {
			t.Errorf("tags %q: got %+v, %v; want %+v", tags, p, err, want)
		}
		if p.checkCommit("abc") != nil || p.checkCommit("") != nil || p.checkCommit("def") == nil {
			t.Error("only a commit that is known to differ must be refused")
		}
	}
}

func TestMutantNeedsAProgramWithMutants(t *testing.T) {
	info := &debug.BuildInfo{Path: host.Program}
	if _, err := newProgram("tkcoord", info, "no-margin"); err == nil {
		t.Error("a program without the switches is accepted")
	}
	info.Deps = []*debug.Module{{Path: suiteModule}}
	if _, err := newProgram("tkcoord", info, "no-margin"); err != nil {
		t.Error(err)
	}
}

func TestCommandsWithoutGo(t *testing.T) {
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	t.Setenv("PATH", t.TempDir())
	for line, want := range map[string]string{
		"run":                   "found no tkcoord",
		"run --tkcoord missing": "no such file",
		"run --tkcoord " + self: "is not tkcoord",
		"restore":               "found no tkcoord",
		"mutants":               "skipped",
		"upgrade":               "skipped",
	} {
		if _, err := execute(t, line); exitCode(err) != 2 || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want status 2 and %q", line, err, want)
		}
	}
}

// Against a release, a standard scenario that needs fault hooks is skipped with the reason, and
// its other faults run under another name.
func TestGateWithoutHooks(t *testing.T) {
	t.Setenv("TKTEST_MISSING_TOOLS", "") // The skips are expected.
	all := slices.DeleteFunc(run.CI(), func(s run.Scenario) bool { return s.Netns })
	f := runFlags{ci: true, program: program{noHooks: true}}
	supported, skipped, err := f.skipUnsupported(t.Context(), all)
	if err != nil {
		t.Fatal(err)
	}
	var rests []string
	for _, s := range supported {
		if strings.HasSuffix(s.Name, "-rest") {
			rests = append(rests, s.Name+" "+strings.Join(s.Nemeses, ","))
		}
	}
	wantRests := []string{
		"clocks-rest leader-transfer", "slow-rest link-jitter,cpu-leader",
		"disks-rest disk-rolling,disk-lose-log,disk-flip-record,duplicate-init",
		"far-clocks-rest region-recover-backup,wan-links", "slots-rest pause-leader-long",
		"homes-clocks-rest kill-leader+region-kill-leader,wan-cut",
	}
	if !slices.Equal(rests, wantRests) || len(supported)-len(rests)+len(skipped) != len(all) {
		t.Errorf("of %d scenarios, %d run and %d are skipped; the rests are %q, want %q",
			len(all), len(supported), len(skipped), rests, wantRests)
	}
	wantSkipped := []string{
		"clocks skipped: clock-drift, clock-bump, clock-step", "slow skipped: store-slow-leader",
		"slow-disk skipped: store-degraded-leader", "disks skipped: --initiator-clock",
		"ahead skipped: recover-clock", "far-clocks skipped: region-clock-step, clock-step",
		"full skipped: store-full-leader, store-full-all", "slots skipped: clock-drift",
		"homes-clocks skipped: region-clock-step, clock-step",
	}
	for i := range wantSkipped {
		wantSkipped[i] += ": " + host.NoHooksReason
	}
	if !slices.Equal(skipped, wantSkipped) {
		t.Errorf("skipped %q, want %q", skipped, wantSkipped)
	}
}

// Against a release, a drawn scenario runs without the faults that need hooks, and never without any fault.
func TestDrawnScenariosWithoutHooks(t *testing.T) {
	f := runFlags{program: program{noHooks: true}}
	c := newRunCommandWith(&f)
	c.SetContext(t.Context())
	narrowed := 0
	for seed := range uint64(50) {
		var out strings.Builder
		c.SetOut(&out)
		drawn, _ := run.RandomScenario(seed).Without(host.CanCutPower)
		rest, left := drawn.Without(host.CanHooks)
		s := f.narrow(c, drawn)
		if len(left) == 0 || len(rest.Nemeses) == 0 {
			if !slices.Equal(s.Nemeses, drawn.Nemeses) {
				t.Errorf("seed %d: %v became %v", seed, drawn.Nemeses, s.Nemeses)
			}
			continue
		}
		narrowed++
		if len(s.Requires()) > 0 || !strings.Contains(out.String(), "skipped: "+left[0]) {
			t.Errorf("seed %d: %v requires %v, and the output is %q", seed, s.Nemeses, s.Requires(), out.String())
		}
	}
	if narrowed == 0 {
		t.Error("no scenario needed hooks")
	}
}
