package repotest

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

// copyScripts copies the directory .ci into a new directory, and returns that directory.
func copyScripts(t *testing.T) string {
	t.Helper()
	if runtime.GOOS == "windows" {
		t.Skip("the scripts need a Unix system")
	}
	if _, err := exec.LookPath("bash"); err != nil {
		testenv.SkipMissing(t, "bash", err)
	}
	root := t.TempDir()
	if err := os.CopyFS(filepath.Join(root, ".ci"), os.DirFS(filepath.Join(repositoryRoot, ".ci"))); err != nil {
		t.Fatal(err)
	}
	return root
}

// bash runs bash with the arguments in a directory, and returns its output and exit status.
func bash(t *testing.T, dir string, args ...string) (output string, status int) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "bash", args...)
	cmd.Dir = dir
	out, err := cmd.CombinedOutput()
	if exit, ok := errors.AsType[*exec.ExitError](err); ok {
		return string(out), exit.ExitCode()
	}
	if err != nil {
		t.Fatal(err)
	}
	return string(out), 0
}

func TestStepRunner(t *testing.T) {
	tests := []struct {
		name   string
		body   string // The body of the step "first", which is followed by a step that passes.
		usual  string // The usual duration of that step, in seconds.
		args   string
		status int
		want   string // A regular expression for the output.
	}{
		{name: "all steps pass", body: "true", usual: "100", want: `\n2 passed, 0 failed, 0 skipped\n$`},
		{
			name: "a failed command ends its step, but not the run", body: "false; true", usual: "100",
			status: 1, want: `(?s)failed: first: exit status 1.*\n1 passed, 1 failed`,
		},
		{
			name: "a failure inside a pipeline counts", body: "false | cat", usual: "100",
			status: 1, want: `failed: first: exit status 1`,
		},
		{
			// The output only ends, and bash only returns, when the background process has ended too.
			name: "a timeout fails and ends the children", body: "sleep 3600 & sleep 3600", usual: "1",
			status: 1, want: `failed: first: timed out after 3 s`,
		},
		{
			name: "a timeout asks for stack traces", usual: "1",
			body:   `sh -c 'trap "echo got SIGQUIT; exit" QUIT; while :; do sleep 0.1; done' || true`,
			status: 1, want: `(?s)got SIGQUIT.*timed out after 3 s`,
		},
		{
			name: "a missing tool fails", body: `echo "envoy not found" >>"$TKTEST_MISSING_TOOLS"`, usual: "100",
			status: 1, want: `failed: first: envoy is missing`,
		},
		{
			name: "an optional tool may be missing", body: `echo "power no devices" >>"$TKTEST_MISSING_TOOLS"`, usual: "100",
			want: `(?s)skipped: first: .* power: no devices.*\n2 passed, 0 failed, 1 skipped`,
		},
		{name: "steps are chosen by name", body: "false", usual: "100", args: "second", want: `\n1 passed, 0 failed`},
		{name: "a mistyped name runs nothing", body: "true", usual: "100", args: "first secnod", status: 2, want: `^[^=]*"secnod"[^=]*$`},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			script := ". .ci/lib.sh; step_first() { " + tt.body + "; }; step_second() { true; }; " +
				"step first " + tt.usual + "; step second 100; run_steps " + tt.args
			out, status := bash(t, copyScripts(t), "-u", "-c", script)
			if status != tt.status || !regexp.MustCompile(tt.want).MatchString(out) {
				t.Errorf("got status %d, want %d and output that matches %q:\n%s", status, tt.status, tt.want, out)
			}
		})
	}
}

// The scripts show their usage on request, and after arguments that they refuse.
func TestScriptsShowUsage(t *testing.T) {
	t.Parallel()
	root := copyScripts(t)
	for line, wantStatus := range map[string]int{".ci/run --help": 0, ".ci/nightly -h": 0, ".ci/run full lint": 2} {
		args := strings.Fields(line)
		if out, status := bash(t, root, args...); status != wantStatus || !strings.Contains(out, "  "+args[0]+" NAME...") {
			t.Errorf("%s: got status %d, want %d and the usage:\n%s", line, status, wantStatus, out)
		}
	}
}

// A seed that fails in the nightly run becomes a step of the full run, and nothing else changes
// its steps.
func TestFailedSeedJoinsTheFullRun(t *testing.T) {
	t.Parallel()
	root := copyScripts(t) // It has no Go code, so every step fails.
	before, _ := bash(t, root, ".ci/run", "full", "--list")
	out, status := bash(t, root, "-c", "NIGHTLY_SEED=4242 bash .ci/nightly model-tests")
	if status != 1 || !strings.Contains(out, "failed: model-tests 4242") {
		t.Fatalf("got status %d, want 1 and the seed in the output:\n%s", status, out)
	}
	after, _ := bash(t, root, ".ci/run", "full", "--list")
	added := regexp.MustCompile(`(?m)^model-tests 4242 .*\n`)
	if !added.MatchString(after) || added.ReplaceAllString(after, "") != before {
		t.Errorf("the full run had the steps\n%s\nand now has\n%s", before, after)
	}
}

// listSteps returns the name and the seed of each step that .ci/run lists with the given arguments.
func listSteps(t *testing.T, root string, args ...string) (steps []string) {
	t.Helper()
	out, status := bash(t, root, slices.Concat([]string{".ci/run"}, args, []string{"--list"})...)
	if status != 0 {
		t.Fatalf("got status %d:\n%s", status, out)
	}
	for _, match := range regexp.MustCompile(`(?m)^(.*?) +\d+ s$`).FindAllStringSubmatch(out, -1) {
		steps = append(steps, match[1])
	}
	return steps
}

// The full run begins with the gate, and has every seed and every step that .ci/run defines, except repeat.
func TestFullRunIncludesEverything(t *testing.T) {
	t.Parallel()
	root := copyScripts(t)
	gate, full := listSteps(t, root), listSteps(t, root, "full")
	if len(gate) == 0 || len(full) <= len(gate) || !slices.Equal(full[:len(gate)], gate) {
		t.Errorf("the full run has the steps %q, want those of the gate, %q, and more", full, gate)
	}
	defined, _ := bash(t, root, "-c", `sed -n 's/^step_\([a-z_]*\)().*/\1/p' .ci/run | tr _ -; grep '^[a-z]' .ci/seeds | cut -d ' ' -f 1,2`)
	want := slices.DeleteFunc(strings.Split(strings.TrimSpace(defined), "\n"), func(step string) bool { return step == "repeat" })
	slices.Sort(want)
	slices.Sort(full)
	if !slices.Equal(full, want) {
		t.Errorf("the full run has the steps %q, want %q", full, want)
	}
}

// The gate finds the tests with the build tag slow by itself, and does not repeat the others.
func TestGateRunsSlowTests(t *testing.T) {
	t.Parallel()
	root, path := withFakeGo(t, `[ "$1" != test ] || echo "go $*"`)
	out, status := bash(t, root, "-c", path+`
		mkdir a b c
		printf '%s\n' '//go:build slow' 'func TestOne(' 'func helper(' 'func TestTwo(' >a/slow_test.go
		printf '%s\n' 'func TestQuick(' >a/quick_test.go
		printf '%s\n' '//go:build unix && slow' 'func FuzzThree(' >b/slow_test.go
		printf '%s\n' '//go:build !slow' 'func TestUnlessSlow(' >c/quick_test.go
		bash .ci/run slow-tests`)
	want := regexp.MustCompile(`\ngo test -tags slow -run \^\(TestOne\|TestTwo\|FuzzThree\)\$ \./a \./b\n`)
	if status != 0 || !want.MatchString(out) {
		t.Errorf("got status %d, want 0 and output that matches %q:\n%s", status, want, out)
	}
}

// The tools that tests report as missing reach the file that the step runner reads.
func TestReportMissing(t *testing.T) {
	path := filepath.Join(t.TempDir(), "missing")
	t.Setenv("TKTEST_MISSING_TOOLS", path)
	t.Run("a test that lacks a tool", func(t *testing.T) {
		testenv.SkipMissing(t, "envoy", "pip failed:\n  no network")
		t.Error("the test was not skipped")
	})
	got, err := os.ReadFile(path)
	if want := "envoy pip failed: no network\n"; err != nil || string(got) != want {
		t.Errorf("the file has %q, %v; want %q", got, err, want)
	}
}

// withFakeGo returns a directory with the scripts, and a shell assignment that replaces the go
// command with the given script.
func withFakeGo(t *testing.T, script string) (root, path string) {
	t.Helper()
	root = copyScripts(t)
	if err := os.WriteFile(filepath.Join(root, "go"), []byte("#!/bin/sh\n"+script), 0o755); err != nil {
		t.Fatal(err)
	}
	return root, `PATH="$PWD:$PATH"`
}

// The gate once set a seed that users did not have, and so passed while their tests failed.
func TestGateRunsTheCommandOfTheReadme(t *testing.T) {
	root, path := withFakeGo(t, `[ "$1" != test ] || { echo "go $*" >command; env >gate.env; }`)
	out, status := bash(t, root, "-c", path+`
		env -i PATH="$PATH" env >user.env
		env -i PATH="$PATH" RAPID_SEED=5 bash .ci/run tests >log || cat log
		cat command
		sort user.env gate.env | uniq -u | grep -Ev '^(_|SHLVL|OLDPWD|PWD)='`)
	readme, err := os.ReadFile(filepath.Join(repositoryRoot, "README.md"))
	if err != nil {
		t.Fatal(err)
	}
	// The status is that of grep, which finds no variable that differs.
	if status != 1 || !strings.HasPrefix(out, "go test") || !strings.Contains(string(readme), "```sh\n"+out+"```") {
		t.Errorf("want a command of README.md and no variables, but the gate ran:\n%s", out)
	}
}

// The step repeat passes its arguments to its program, and fails if that does.
func TestRepeatStep(t *testing.T) {
	t.Parallel()
	root, path := withFakeGo(t, `[ "$1" = build ] || exit 0
		echo '#!/bin/sh' >"$3"
		echo 'echo "arguments: $#: $*"; test "$1" != bad' >>"$3"
		chmod +x "$3"`)
	for _, tt := range []struct {
		args, want string
		status     int
	}{{"", "arguments: 0: \n", 0}, {"-runs 5 lint", "arguments: 3: -runs 5 lint\n", 0}, {"bad", "failed: repeat", 1}} {
		out, status := bash(t, root, "-c", path+" bash .ci/run repeat "+tt.args)
		if status != tt.status || !strings.Contains(out, tt.want) || strings.Count(out, "=== ") != 1 {
			t.Errorf("%q: got status %d, want %d and one step with %q:\n%s", tt.args, status, tt.status, tt.want, out)
		}
	}
}

// The search runs a package with new seeds until one fails, and says how to repeat that run.
func TestSearch(t *testing.T) {
	root, path := withFakeGo(t, `case $1 in
		list) printf 'good %s\nbad %s\n' "$PWD/.ci" "$PWD/.ci" ;;
		test)
			echo '#!/bin/sh -e' >"$4"
			test "$5 $6" = "-tags slow" || exit
			echo 'test "$*" = "-test.shuffle $TKTEST_SEED -test.timeout 10m"; test -f nightly' >>"$4"
			echo "test $7 = good || test \$TKTEST_SEED != 200007" >>"$4"
			chmod +x "$4" ;;
		esac`)
	out, status := bash(t, root, "-c", path+" NIGHTLY_SEED=7 SEARCH_SECONDS=600 bash .ci/nightly search")
	const repeat = "TKTEST_SEED=200007 go test -tags slow -shuffle 200007 bad"
	if status != 1 || !strings.Contains(out, "good: 100 runs") || !strings.Contains(out, repeat) {
		t.Errorf("got status %d, want 1, 100 runs of one package and the failed seed of the other:\n%s", status, out)
	}
}

func TestSearchFindsExternalTests(t *testing.T) {
	out, status := bash(t, copyScripts(t), "-c", `
		echo 'module m' >go.mod
		echo 'package m' >m.go
		echo 'package m_test' >m_test.go
		GOWORK=off SEARCH_PACKAGES=./... SEARCH_SECONDS=0 bash .ci/nightly search`)
	if status != 0 || !strings.Contains(out, "m: 1 runs") {
		t.Errorf("got status %d, want one run of the package:\n%s", status, out)
	}
}
