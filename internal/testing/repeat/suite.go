package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"
)

// slowTag is the build tag of the tests that a plain `go test` leaves out, and that the gate runs.
const slowTag = "slow"

// waitDelay is how long the children of a program that has ended may keep its output open.
const waitDelay = 2 * time.Second

// A suite is a set of tests of one package, which run in one process.
type suite struct {
	dir    string   // a slash-separated path from the top directory
	isSlow bool     // whether the tests need slowTag
	tests  []string // the names of the tests, or nil for all

	program string // the path of the compiled tests
}

// title returns the arguments of `go test` that select the suite's package.
func (s *suite) title() string { return strings.Join(s.buildArguments(), " ") }

func (s *suite) buildArguments() []string {
	if s.isSlow {
		return []string{"-tags", slowTag, "./" + s.dir}
	}
	return []string{"./" + s.dir}
}

// compile builds the suite's test program in the directory programs.
func (s *suite) compile(ctx context.Context, root, programs string) error {
	// Tests that start their own program as a child process expect its usual name.
	s.program = filepath.Join(programs, s.title(), path.Base(s.dir)+".test")
	_, err := outputOf(ctx, root, append([]string{"go", "test", "-c", "-o", s.program}, s.buildArguments()...)...)
	return err
}

// A result describes one run of a suite.
type result struct {
	// skipped has the names of the tests that have skipped themselves.
	skipped []string
	// failure is empty if the run has passed. Otherwise it has the output of the tests that have failed,
	// and the command that runs the suite in the same order.
	failure string
	// failed has the names of the tests that have failed. It is empty if the failure belongs to no test.
	failed []string
	// isCutShort is true if the run was stopped because the context had ended, and nothing had failed until then.
	isCutShort bool
}

// runOnce runs the compiled suite in a random order. A run that takes longer than timeout fails, and
// prints its goroutines.
func (s *suite) runOnce(ctx context.Context, root string, timeout time.Duration) (result, error) {
	pattern := "."
	if s.tests != nil {
		pattern = "^(" + strings.Join(s.tests, "|") + ")$"
	}
	order := fmt.Sprint(rand.Int32())
	cmd := exec.CommandContext(ctx, s.program,
		"-test.run", pattern, "-test.shuffle", order, "-test.timeout", timeout.String(), "-test.paniconexit0", "-test.v=test2json")
	cmd.Dir, cmd.WaitDelay = filepath.Join(root, s.dir), waitDelay
	marker := fmt.Sprint("TKTEST_REPEAT_RUN=", rand.Uint64())
	cmd.Env = append(cmd.Environ(), marker)
	output, runErr := cmd.CombinedOutput()
	killMarked(marker)
	if errors.Is(runErr, exec.ErrWaitDelay) {
		runErr = nil
	}
	r, err := parseOutput(root, output)
	switch {
	case err != nil:
		return result{}, err
	case runErr == nil:
		r.failure = ""
	case ctx.Err() != nil && len(r.failed) == 0:
		return result{isCutShort: true}, nil
	default:
		r.failure += fmt.Sprintf("%v\nTo use the same order: go test -count=1 -shuffle %s -run '%s' %s\n",
			runErr, order, pattern, s.title())
	}
	return r, nil
}

// killMarked kills the processes whose environment contains marker. A test program that was stopped has
// not ended its children, and some of them are in sessions of their own. killMarked does nothing on
// a system without /proc.
func killMarked(marker string) {
	files, _ := filepath.Glob("/proc/[0-9]*/environ") // The pattern is valid.
	for _, file := range files {
		environment, _ := os.ReadFile(file) // The process may have ended, or belong to another user.
		if !slices.Contains(strings.Split(string(environment), "\x00"), marker) {
			continue
		}
		pid, _ := strconv.Atoi(filepath.Base(filepath.Dir(file)))
		if process, err := os.FindProcess(pid); err == nil {
			_ = process.Kill() // The process may have ended meanwhile.
		}
	}
}

// parseOutput converts the output of a test program. The result's field failure has all output except
// that of the tests and subtests which have passed or were skipped.
func parseOutput(root string, output []byte) (r result, err error) {
	cmd := exec.Command("go", "tool", "test2json")
	cmd.Dir, cmd.Stdin = root, bytes.NewReader(output)
	converted, err := cmd.Output()
	if err != nil {
		return result{}, fmt.Errorf("go tool test2json: %w", err)
	}
	type event struct{ Action, Test, Output string }
	var events []event
	isHarmless := make(map[string]bool)
	for line := range bytes.Lines(converted) {
		var e event
		if err := json.Unmarshal(line, &e); err != nil {
			return result{}, fmt.Errorf("go tool test2json: %w", err)
		}
		events = append(events, e)
		if e.Test != "" && (e.Action == "pass" || e.Action == "skip") {
			isHarmless[e.Test] = true
		}
		test, _, isSubtest := strings.Cut(e.Test, "/")
		switch {
		case test == "":
		case e.Action == "skip" && !isSubtest:
			r.skipped = append(r.skipped, test)
		case e.Action == "fail" && !slices.Contains(r.failed, test): // The deadline may come before the end of a subtest's parent.
			r.failed = append(r.failed, test)
		}
	}
	var failure strings.Builder
	for _, e := range events {
		// A panic or a timeout is attributed to the test that has written last, which may have passed.
		isShown := !isHarmless[e.Test] || len(r.failed) == 0
		if isShown && !strings.HasPrefix(e.Output, "=== ") {
			failure.WriteString(e.Output)
		}
	}
	slices.Sort(r.skipped)
	r.failure = failure.String()
	return r, nil
}
