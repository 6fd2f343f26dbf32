package main

import (
	"context"
	"fmt"
	"go/build"
	"io"
	"maps"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
)

// selectPackages returns a suite with all tests for each package that the patterns match.
func selectPackages(ctx context.Context, root string, patterns []string) ([]*suite, error) {
	const format = "{{if or .TestGoFiles .XTestGoFiles}}{{.Dir}}{{end}}"
	listed, err := outputOf(ctx, root, append([]string{"go", "list", "-f", format}, patterns...)...)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", errUsage, err)
	}
	dirs, err := relativeDirectories(root, listed)
	if err != nil {
		return nil, err
	}
	if len(dirs) == 0 {
		return nil, fmt.Errorf("%w: no package of %q has tests", errUsage, patterns)
	}
	var suites []*suite
	for _, dir := range dirs {
		suites = append(suites, &suite{dir: dir})
	}
	return suites, nil
}

// selectChanged returns the suites with the tests that were added or changed since a commit. As in the
// gate, the tests with the build tag slow run apart from the others. selectChanged leaves out the tests
// that the gate does not compile, and lists them in the report out.
func selectChanged(ctx context.Context, root, commit string, out io.Writer) ([]*suite, error) {
	title, err := outputOf(ctx, root, "git", "log", "-1", "--format=%h (%s)", "--end-of-options", commit+"^{commit}", "--")
	if isRange := strings.Contains(commit, ".."); err != nil || isRange {
		return nil, fmt.Errorf("%w: %q is not a commit, and the name of a package begins with ./", errUsage, commit)
	}
	tests, err := changedTests(ctx, root, commit)
	if err != nil {
		return nil, err
	}
	fmt.Fprintf(out, "Tests that were added or changed since %s: %d\n", strings.TrimSpace(title), len(tests))
	listed, err := outputOf(ctx, root, "go", "list", "-m", "-f", "{{.Dir}}")
	if err != nil {
		return nil, err
	}
	modules, err := relativeDirectories(root, listed)
	if err != nil {
		return nil, err
	}
	suitesByTitle := make(map[string]*suite)
	for _, test := range tests {
		s := &suite{dir: path.Dir(test.file), isSlow: !isBuilt(root, test.file)}
		switch {
		case !slices.Contains(modules, moduleOf(root, s.dir)):
			fmt.Fprintf(out, "left out, because its module is outside the workspace: %s in %s\n", test.names[0], test.file)
		case s.isSlow && !isBuilt(root, test.file, slowTag):
			fmt.Fprintf(out, "left out, because of its build constraint: %s in %s\n", test.names[0], test.file)
		default:
			if known, ok := suitesByTitle[s.title()]; ok {
				s = known
			}
			s.tests = append(s.tests, test.names[0])
			suitesByTitle[s.title()] = s
		}
	}
	var suites []*suite
	for _, title := range slices.Sorted(maps.Keys(suitesByTitle)) {
		suites = append(suites, suitesByTitle[title])
	}
	return suites, nil
}

// isBuilt reports whether the go command compiles a file on this machine, with the given build tags.
func isBuilt(root, file string, tags ...string) bool {
	context := build.Default
	context.BuildTags = tags
	matches, err := context.MatchFile(filepath.Join(root, path.Dir(file)), path.Base(file))
	return matches || err != nil // The go command reports the error.
}

// moduleOf returns the directory of the module that contains dir. Both are relative to root.
func moduleOf(root, dir string) string {
	for ; dir != "."; dir = path.Dir(dir) {
		if _, err := os.Stat(filepath.Join(root, dir, "go.mod")); err == nil {
			break
		}
	}
	return dir
}

// relativeDirectories converts lines with absolute directories to slash-separated paths from root.
func relativeDirectories(root, lines string) ([]string, error) {
	root, err := filepath.Abs(root)
	if err != nil {
		return nil, err
	}
	var dirs []string
	for line := range strings.Lines(lines) {
		dir, err := filepath.Rel(root, strings.TrimSpace(line))
		if err != nil {
			return nil, err
		}
		dirs = append(dirs, filepath.ToSlash(dir))
	}
	return dirs, nil
}
