package main

import (
	"cmp"
	"context"
	"debug/buildinfo"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"github.com/tkcoord/tkcoord/jepsen/host"
	"github.com/tkcoord/tkcoord/jepsen/mutant/active"
	"github.com/tkcoord/tkcoord/jepsen/run"
)

// release is the version of a released tkjepsen, which deploy/release sets through the linker. It is
// empty in other builds.
var release string

// suiteModule is the module of tkjepsen.
const suiteModule = "github.com/tkcoord/tkcoord/jepsen"

// A program is the tkcoord executable under test. The zero value stands for one that has yet to be
// built from the checkout in the working directory, with its fault hooks.
type program struct {
	path string
	// noHooks is true if the program was built without the faults tag, as every release is.
	noHooks bool
	// version and commit come from the program's build information. commit may be empty.
	version, commit string
}

func registerProgramFlag(f *pflag.FlagSet, path *string) {
	f.StringVar(path, "tkcoord", "",
		"`path` of the tkcoord to test (default: the one beside tkjepsen, else a build of this checkout, else the one on the PATH)")
}

// findProgram returns the program at path or, if path is empty, the default program.
func findProgram(ctx context.Context, path string) (program, error) {
	if path != "" {
		return readProgram(path)
	}
	self, err := os.Executable()
	if err != nil {
		return program{}, err
	}
	if beside, err := exec.LookPath(filepath.Join(filepath.Dir(self), "tkcoord")); err == nil {
		return readProgram(beside)
	}
	if host.MissingCapability(ctx, host.CanBuild) == "" {
		return program{}, nil
	}
	if installed, err := exec.LookPath("tkcoord"); err == nil {
		return readProgram(installed)
	}
	return program{}, errors.New("found no tkcoord beside tkjepsen or on the PATH, and no checkout to build one from: give --tkcoord")
}

// readProgram inspects the executable at path without running it.
func readProgram(path string) (program, error) {
	path, err := filepath.Abs(path)
	if err != nil {
		return program{}, err
	}
	info, err := buildinfo.ReadFile(path)
	if err != nil {
		return program{}, fmt.Errorf("read tkcoord: %w", err)
	}
	return newProgram(path, info, active.Name)
}

// newProgram fails if mutantName is not empty, and the program has no mutants.
func newProgram(path string, info *debug.BuildInfo, mutantName string) (program, error) {
	if info.Path != host.Program {
		return program{}, fmt.Errorf("%s is not tkcoord, but %s", path, info.Path)
	}
	// Only the switches of the mutants make the product depend on this module.
	hasMutants := slices.ContainsFunc(info.Deps, func(m *debug.Module) bool { return m.Path == suiteModule })
	if mutantName != "" && !hasMutants {
		return program{}, fmt.Errorf("%s is set, but %s was built without the mutants", active.Variable, path)
	}
	tags := strings.Split(buildSetting(info, "-tags"), ",")
	return program{
		path: path, noHooks: !slices.Contains(tags, "faults"),
		version: strings.Trim(info.Main.Version, "v()"), commit: buildSetting(info, "vcs.revision"),
	}, nil
}

func buildSetting(info *debug.BuildInfo, key string) string {
	for _, s := range info.Settings {
		if s.Key == key {
			return s.Value
		}
	}
	return ""
}

// ownCommit returns the commit that tkjepsen was built from, or "" if the build does not say.
func ownCommit() string {
	info, ok := debug.ReadBuildInfo()
	if !ok {
		return ""
	}
	return buildSetting(info, "vcs.revision")
}

// checkCommit returns an error if p is known to be built from another commit than own. The checkers
// replay the nodes' log through the state machine that is linked into tkjepsen, so they would report
// every change between the two commits as a violation.
func (p program) checkCommit(own string) error {
	if p.commit == "" || own == "" || p.commit == own {
		return nil
	}
	return fmt.Errorf("%s is version %s, from commit %.12s, but tkjepsen is from commit %.12s: use both from the same release",
		p.path, p.version, p.commit, own)
}

// prepare builds the program into dir if it has yet to be built, and says which program is tested.
func (p program) prepare(ctx context.Context, out io.Writer, dir string, race bool) (program, error) {
	if p.path != "" {
		fmt.Fprintf(out, "testing %s, version %s\n", p.path, p.version)
		return p, nil
	}
	fmt.Fprintln(out, "building tkcoord with its fault hooks")
	path := filepath.Join(dir, "bin", "tkcoord")
	if err := host.Build(ctx, host.BuildOptions{Package: host.Program, Race: race, Out: path}); err != nil {
		return p, err
	}
	return readProgram(path)
}

// missing returns why a cluster of p on this machine lacks a capability, or "" if it has it.
func (p program) missing(ctx context.Context, c host.Capability) string {
	switch {
	case c != host.CanHooks:
		return host.MissingCapability(ctx, c)
	case p.noHooks:
		return host.NoHooksReason
	}
	return ""
}

// lacks returns the first capability that a scenario requires and a cluster of p on this machine
// does not have, with the reason. Both are empty if the scenario can run.
func (p program) lacks(ctx context.Context, s run.Scenario) (host.Capability, string) {
	for _, c := range s.Requires() {
		if why := p.missing(ctx, c); why != "" {
			return c, why
		}
	}
	return "", ""
}

// ownVersion returns the text of tkjepsen --version.
func ownVersion() string { return cmp.Or(release, "devel") }
