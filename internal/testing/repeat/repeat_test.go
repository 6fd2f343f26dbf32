package main

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

// newRepository returns a git repository with a Go module and the given files, in one commit on the branch main.
func newRepository(t *testing.T, files map[string]string) (root string) {
	t.Helper()
	if _, err := exec.LookPath("git"); err != nil {
		testenv.SkipMissing(t, "git", err)
	}
	root, err := filepath.EvalSymlinks(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"GIT_DIR", "GIT_INDEX_FILE", "GIT_WORK_TREE"} { // git sets them for its hooks.
		t.Setenv(name, "")
		os.Unsetenv(name)
	}
	t.Setenv("GIT_CONFIG_GLOBAL", os.DevNull)
	t.Setenv("GIT_CONFIG_NOSYSTEM", "1")
	t.Setenv("GOWORK", "off")
	writeFiles(t, root, map[string]string{"go.mod": "module m\n"})
	writeFiles(t, root, files)
	for _, command := range []string{
		"git init", "git symbolic-ref HEAD refs/heads/main", "git add .", "git -c user.name=a -c user.email=a@example.com commit -m first",
	} {
		if _, err := outputOf(t.Context(), root, strings.Fields(command)...); err != nil {
			t.Fatal(err)
		}
	}
	return root
}

// writeFiles writes files by their paths from root. Empty contents delete a file.
func writeFiles(t *testing.T, root string, files map[string]string) {
	t.Helper()
	for name, contents := range files {
		path := filepath.Join(root, name)
		err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o755), os.WriteFile(path, []byte(contents), 0o644))
		if contents == "" {
			err = errors.Join(err, os.Remove(path))
		}
		if err != nil {
			t.Fatal(err)
		}
	}
}

const oldTests = `package a
func TestPlain(t *T) { check(1, 2); other.Read(); other.stop(); other.start() }
func TestHelper(t *T) { start().stop() }
func TestFake(t *T) { serve(&fake{}) }
func TestGolden(t *T) { read("testdata/golden") }
`

const oldHelpers = `package a
const timeout = 5
type fake struct{}
func (f *fake) Read() { sleep(1) }
type node struct{}
func (n *node) stop() { sleep(3) }
func start() *node { wait() }
func wait() { sleep(timeout) }
`

func TestSelectChanged(t *testing.T) {
	edit := func(source, old, new string) string { return strings.Replace(source, old, new, 1) }
	type files = map[string]string
	for _, tt := range []struct {
		name    string
		changes files
		want    string // the suites with their tests
		leftOut string
	}{
		{name: "only the product", changes: files{"a/a.go": "package a"}},
		{name: "changed", changes: files{"a/a_test.go": edit(oldTests, "1, 2", "1, 3")}, want: "./a: TestPlain"},
		{name: "renamed", changes: files{"a/a_test.go": edit(oldTests, "TestPlain", "TestOther")}},
		{name: "comments and layout", changes: files{"a/a_test.go": edit(oldTests, "1, 2", "\n// Why.\n1, 2,\n")}},
		{name: "moved", changes: files{"a/a_test.go": "", "a/helpers_test.go": "", "b/b_test.go": oldTests, "b/c_test.go": oldHelpers}},
		{name: "deleted", changes: files{"a/a_test.go": ""}},
		{
			name:    "added",
			changes: files{"b/b_test.go": "package b\nfunc TestA() { a() }\nfunc FuzzB() { b() }\nfunc Testimony() {}"},
			want:    "./b: TestA FuzzB",
		},
		{name: "constant of a helper's helper", changes: files{"a/helpers_test.go": edit(oldHelpers, "5", "6")}, want: "./a: TestHelper"},
		{name: "method of a fake", changes: files{"a/helpers_test.go": edit(oldHelpers, "(1)", "(2)")}, want: "./a: TestFake"},
		{name: "method of a helper", changes: files{"a/helpers_test.go": edit(oldHelpers, "(3)", "(4)")}, want: "./a: TestHelper"},
		{name: "testdata", changes: files{"a/testdata/golden": "new"}, want: "./a: TestGolden"},
		{
			name:    "TestMain",
			changes: files{"a/main_test.go": "package a\nfunc TestMain(m *M) {}"},
			want:    "./a: TestPlain TestHelper TestFake TestGolden",
		},
		{
			name: "slow",
			changes: files{
				"a/b_test.go": "package a\nfunc TestB() { b() }",
				"a/c_test.go": "//go:build slow\n\npackage a\nfunc TestC() { c() }",
			},
			want: "-tags slow ./a: TestC, ./a: TestB",
		},
		{
			name:    "build constraint",
			changes: files{"a/a_test.go": "//go:build slow\n\n" + oldTests},
			want:    "-tags slow ./a: TestPlain TestHelper TestFake TestGolden",
		},
		{name: "another tag", changes: files{"a/b_test.go": "//go:build kubelet\n\npackage a\nfunc TestB() { b() }"}, leftOut: "TestB"},
		{name: "another module", changes: files{"n/go.mod": "module n", "n/b/b_test.go": "package b\nfunc TestB() {}"}, leftOut: "TestB"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			root := newRepository(t, files{"a/a_test.go": oldTests, "a/helpers_test.go": oldHelpers, "a/testdata/golden": "old"})
			writeFiles(t, root, tt.changes)
			var out strings.Builder
			suites, err := selectSuites(t.Context(), root, nil, &out)
			var got []string
			for _, s := range suites {
				got = append(got, s.title()+": "+strings.Join(s.tests, " "))
			}
			if err != nil || strings.Join(got, ", ") != tt.want {
				t.Errorf("got %q, %v; want %q", got, err, tt.want)
			}
			if _, leftOut, _ := strings.Cut(out.String(), "left out"); !strings.Contains(leftOut, tt.leftOut) {
				t.Errorf("the output does not say that %s is left out:\n%s", tt.leftOut, &out)
			}
		})
	}
}

func TestWrongArguments(t *testing.T) {
	root := newRepository(t, map[string]string{"a/a.go": "package a"})
	for args, want := range map[string]string{
		"":         "nothing has changed since main",
		"mian":     `"mian" is not a commit`,
		"main..@":  `"main..@" is not a commit`,
		"a":        `"a" is not a commit`,
		"main ./a": "one commit, or packages",
		"./a":      "has tests",
		"./b":      "not found",
	} {
		err := run(t.Context(), root, strings.Fields(args), 1, time.Hour, t.Output())
		if !errors.Is(err, errUsage) || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: got %v, want a usage error with %q", args, err, want)
		}
	}
}

// countedTests has a test that fails in exactly one run. Each run records its order in a file.
const countedTests = `package a
import ("flag"; "os"; "testing")
func TestQuiet(t *testing.T) { t.Log("not shown") }
func TestSkipped(t *testing.T) { t.Skip() }
func TestFailsOnce(t *testing.T) {
	os.Mkdir("order "+flag.Lookup("test.shuffle").Value.String(), 0o755)
	if os.Mkdir("has failed", 0o755) == nil { t.Error("by chance") }
}
`

func TestRepeat(t *testing.T) {
	root := newRepository(t, map[string]string{"a/old_test.go": "package a\nimport \"testing\"\nfunc TestOld(t *testing.T) { t.Fail() }"})
	writeFiles(t, root, map[string]string{
		"a/a_test.go": countedTests,
		"b/b_test.go": "package b\nimport \"testing\"\nfunc TestExit(t *testing.T) { go func() { panic(\"crash\") }(); select {} }",
		"c/c_test.go": "package c\nimport \"testing\"\nfunc TestNothing(t *testing.T) {}",
	})
	var out strings.Builder
	if err := run(t.Context(), root, []string{"main"}, 3, time.Hour, &out); err == nil || err.Error() != "4 of the runs failed" {
		t.Errorf("got %v, want that 4 runs failed", err)
	}
	for _, want := range []string{
		`by chance\n`, `go test -count=1 -shuffle \d+ -run '\^\(TestQuiet\|TestSkipped\|TestFailsOnce\)\$' \./a\n`,
		`FAIL \./a: 1 of 3 runs failed\n +TestFailsOnce failed in 1 runs\n +skipped: TestSkipped\n`,
		`panic: crash\n`, `FAIL \./b: 3 of 3 runs failed\n`, `ok +\./c: 3 runs`,
	} {
		if !regexp.MustCompile(want).MatchString(out.String()) {
			t.Errorf("the output does not match %q:\n%s", want, &out)
		}
	}
	if strings.Contains(out.String(), "not shown") {
		t.Errorf("the output has the log of a test that has passed:\n%s", &out)
	}
	if orders, _ := filepath.Glob(filepath.Join(root, "a", "order [0-9]*")); len(orders) < 2 {
		t.Errorf("the runs had the orders %q, want different ones", orders)
	}
	if err := run(t.Context(), root, []string{"./c"}, 1, time.Hour, t.Output()); err != nil {
		t.Errorf("a package whose test passes: %v", err)
	}
}

// A slow suite takes no runs from a quick one, and no run starts that would end after the deadline.
func TestSchedule(t *testing.T) {
	now := time.Now()
	s := &schedule{maxRuns: 3, deadline: now.Add(25 * time.Minute), out: t.Output()}
	durations := map[string]time.Duration{"slow": 10 * time.Minute, "quick": time.Minute}
	s.records = []*record{{suite: &suite{dir: "slow"}}, {suite: &suite{dir: "quick"}}}
	var order []string
	for r := s.startRun(now); r != nil; r = s.startRun(now) {
		order = append(order, r.suite.dir)
		now = now.Add(durations[r.suite.dir])
		s.finishRun(r, result{}, durations[r.suite.dir])
	}
	if want := []string{"slow", "quick", "quick", "quick", "slow"}; !slices.Equal(order, want) {
		t.Errorf("the suites ran in the order %q, want %q", order, want)
	}
	if err := s.writeSummary(); err != nil {
		t.Errorf("writeSummary = %v, want nil", err)
	}
}

// A longer -time makes room for the first run of a slow suite, and a run that hangs still prints its goroutines.
func TestTimeoutOfTheFirstRun(t *testing.T) {
	s := &schedule{deadline: time.Now().Add(40 * time.Minute)}
	if got := s.timeoutOf(&record{}); got < 20*time.Minute || got > 30*time.Minute {
		t.Errorf("with 40 minutes left, the first run has %v, want most of them", got)
	}
}

// A run that the deadline has stopped is harmless only if it is neither the first one nor much longer than the others.
func TestRunThatIsCutShort(t *testing.T) {
	for _, tt := range []struct {
		completed int // the number of earlier runs, which took a minute each
		duration  time.Duration
		wantError bool
	}{{0, time.Minute, true}, {1, 2 * time.Minute, false}, {1, 4 * time.Minute, true}} {
		now := time.Now()
		r := &record{suite: &suite{dir: "a"}, completed: tt.completed, spent: time.Duration(tt.completed) * time.Minute}
		s := &schedule{maxRuns: 1, deadline: now.Add(time.Hour), out: t.Output(), records: []*record{r}}
		s.finishRun(s.startRun(now), result{isCutShort: true}, tt.duration)
		if err := s.writeSummary(); (err != nil) != tt.wantError {
			t.Errorf("%+v: writeSummary = %v", tt, err)
		}
	}
}
