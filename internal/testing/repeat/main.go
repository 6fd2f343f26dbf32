// Command repeat looks for Go tests that fail by chance. It runs them many times and in random order,
// while it keeps all processors busy. It implements `.ci/run repeat`, and must run in the top directory
// of the repository.
//
// Usage:
//
//	repeat [-runs N] [-time DURATION] [COMMIT]
//	repeat [-runs N] [-time DURATION] ./PACKAGE...
//
// The first form repeats the tests that the working tree has added or changed since COMMIT; see
// changedTests. The default is the commit at which the current branch has left the main branch. The
// second form repeats all tests that a plain `go test` runs in the packages.
//
// The exit status is 0 if every run has passed, and 2 if the arguments are wrong. It is 1 if a run has
// failed, or if the time did not suffice for one run of each package.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/exec"
	"os/signal"
	"slices"
	"strings"
	"syscall"
	"time"
)

func main() {
	runs := flag.Int("runs", 20, "the greatest number of runs of each test")
	// The default leaves one of the promised 20 minutes for compiling this program and for stopping.
	limit := flag.Duration("time", 19*time.Minute, "the time after which to stop, including that for compiling the tests")
	flag.Usage = func() {
		fmt.Fprintln(os.Stderr, "usage: .ci/run repeat [FLAGS] [COMMIT | ./PACKAGE...]")
		flag.PrintDefaults()
	}
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx, ".", flag.Args(), *runs, *limit, os.Stdout)
	stop()
	if err == nil {
		return
	}
	fmt.Fprintln(os.Stderr, "repeat:", err)
	if errors.Is(err, errUsage) {
		os.Exit(2)
	}
	os.Exit(1)
}

// maxTime is the greatest value of -time. It is less than the time after which .ci/run stops the step.
const maxTime = time.Hour

var (
	errUsage         = errors.New("wrong arguments")
	errInterrupted   = errors.New("interrupted")
	errTooLittleTime = errors.New("not every package has run once: name fewer packages, or raise -time")
)

// run repeats the tests that args select in the repository at root, and writes a report to out.
func run(ctx context.Context, root string, args []string, runs int, limit time.Duration, out io.Writer) (err error) {
	if runs < 1 || limit <= 0 || limit > maxTime {
		return fmt.Errorf("%w: -runs must be positive, and -time must be positive and at most %v", errUsage, maxTime)
	}
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	defer func() {
		if errors.Is(ctx.Err(), context.Canceled) {
			err = errInterrupted
		}
	}()
	suites, err := selectSuites(ctx, root, args, out)
	if err != nil && ctx.Err() != nil {
		return errTooLittleTime
	}
	if err != nil {
		return err
	}
	if len(suites) == 0 {
		fmt.Fprintln(out, "There are no tests to repeat.")
		return nil
	}
	return repeatSuites(ctx, root, suites, runs, out)
}

// selectSuites returns the suites that the command's arguments select.
func selectSuites(ctx context.Context, root string, args []string, out io.Writer) ([]*suite, error) {
	isCommit := func(arg string) bool { return arg != "." && !strings.HasPrefix(arg, "./") }
	switch {
	case len(args) == 0:
		base, err := findBranchPoint(ctx, root)
		if err != nil {
			return nil, err
		}
		return selectChanged(ctx, root, base, out)
	case !slices.ContainsFunc(args, isCommit):
		return selectPackages(ctx, root, args)
	case len(args) == 1:
		return selectChanged(ctx, root, args[0], out)
	}
	return nil, fmt.Errorf("%w: got %q, want the flags and then one commit, or packages that begin with ./", errUsage, args)
}

// findBranchPoint returns the last commit that HEAD shares with the main branch. It fails if the working
// tree does not differ from that commit, because the caller has then most likely meant another one.
func findBranchPoint(ctx context.Context, root string) (string, error) {
	for _, branch := range []string{"origin/main", "main"} {
		base, err := outputOf(ctx, root, "git", "merge-base", "HEAD", branch)
		if err != nil {
			continue
		}
		base = strings.TrimSpace(base)
		paths, err := changedPaths(ctx, root, base)
		if err == nil && len(paths) == 0 {
			err = fmt.Errorf("%w: nothing has changed since %s: name the commit before your changes", errUsage, branch)
		}
		return base, err
	}
	return "", fmt.Errorf("%w: there is no branch named main: name the commit before your changes", errUsage)
}

// outputOf runs a subcommand of git or go in dir, and returns its standard output. Its error includes the standard error.
func outputOf(ctx context.Context, dir string, command ...string) (string, error) {
	cmd := exec.CommandContext(ctx, command[0], command[1:]...)
	cmd.Dir, cmd.WaitDelay = dir, waitDelay
	out, err := cmd.Output()
	if exit, ok := errors.AsType[*exec.ExitError](err); ok {
		err = fmt.Errorf("%s: %w\n%s", strings.Join(command[:2], " "), err, strings.TrimSpace(string(exit.Stderr)))
	}
	return string(out), err
}
