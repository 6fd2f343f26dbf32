package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/policy"
)

// stdinPath is the path that stands for standard input.
const stdinPath = "-"

// severalFilesHelp is a paragraph of the help of the commands that have the flag -f.
const severalFilesHelp = `-f can be repeated, and a directory stands for the .yaml, .yml and .json files
directly in it. All files make one change, and no policy or domain may be
defined in two of them.`

// readPolicies reads the policies of all paths as one set. A path is a policy file, a directory of such files, or stdinPath. Problems
// and warnings go to stderr, one line each, and the error counts the problems.
func (a *cli) readPolicies(ctx context.Context, paths []string, strict bool) ([]policy.Policy, error) {
	loaded, err := runInterruptible(ctx, func() (*policySources, error) { return loadPolicySources(paths, a.stdin) })
	if err != nil {
		return nil, fmt.Errorf("read the policies: %w", err)
	}
	for _, warning := range loaded.warnings {
		fmt.Fprintln(a.stderr, "warning: "+oneLine(warning))
	}
	f, err := policy.ParseAll(loaded.sources, strict)
	if problems, ok := errors.AsType[*policy.Problems](err); ok {
		return nil, a.reportProblems(problems)
	}
	for _, warning := range f.Warnings.List {
		fmt.Fprintln(a.stderr, "warning: "+oneLine(warning.String()))
	}
	if n := f.Warnings.More; n > 0 {
		fmt.Fprintf(a.stderr, "warning: %s more\n", pluralize(n, "warning"))
	}
	return f.Policies, err
}

// reportProblems writes the problems of policy files to stderr, and returns an error that counts them.
func (a *cli) reportProblems(problems *policy.Problems) error {
	subject := problems.List[0].File + " has"
	for _, p := range problems.List {
		fmt.Fprintln(a.stderr, oneLine(p.String()))
		if p.File != problems.List[0].File {
			subject = "the policy files have"
		}
	}
	total := pluralize(len(problems.List)+problems.More, "problem")
	if problems.More > 0 {
		return fmt.Errorf("%s %s, of which the first %d are shown", subject, total, len(problems.List))
	}
	return fmt.Errorf("%s %s", subject, total)
}

// policySources collects the texts of policy files.
type policySources struct {
	sources  []policy.Source
	files    []fs.FileInfo // the files that were read, to recognise a file that is named twice
	warnings []string      // about skipped directory entries
}

// loadPolicySources reads the files that paths name, in their order. A file that is named more than once is read once.
func loadPolicySources(paths []string, stdin io.Reader) (*policySources, error) {
	s := &policySources{}
	for i, path := range paths {
		var err error
		switch {
		case path == "":
			err = usagef("the name of a policy file is empty")
		case path != stdinPath:
			err = s.addPath(path, path)
		case !slices.Contains(paths[:i], stdinPath):
			err = s.add("stdin", stdin)
		}
		if err != nil {
			return nil, err
		}
	}
	return s, nil
}

// add reads one policy file from r. It reads one byte more than a file may have, so that the parser can refuse a larger file.
func (s *policySources) add(name string, r io.Reader) error {
	data, err := io.ReadAll(io.LimitReader(r, policy.MaxFileSize+1))
	s.sources = append(s.sources, policy.Source{Name: name, Data: data})
	return err
}

// addPath reads the file or directory at path. Messages call it name.
func (s *policySources) addPath(name, path string) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	defer f.Close()
	info, err := f.Stat()
	switch {
	case err != nil:
		return err
	case info.IsDir():
		return s.addDirectory(path)
	case slices.ContainsFunc(s.files, func(earlier fs.FileInfo) bool { return os.SameFile(earlier, info) }):
		return nil
	}
	s.files = append(s.files, info)
	return s.add(name, f)
}

// addDirectory reads the policy files directly in dir, in the order of their names. A directory without any is an error, because
// --prune would otherwise delete every policy.
func (s *policySources) addDirectory(dir string) error {
	// Kubernetes updates a mounted ConfigMap by pointing the link ..data at a new directory. Resolving the link once keeps an update
	// during this call from mixing the files of two revisions.
	revision, err := filepath.EvalSymlinks(filepath.Join(dir, "..data"))
	if err != nil {
		revision = dir
	}
	entries, err := os.ReadDir(dir)
	if err != nil {
		return err
	}
	found := false
	for _, entry := range entries {
		base, extension := entry.Name(), filepath.Ext(entry.Name())
		if strings.HasPrefix(base, ".") && base != ".throttlekit"+extension {
			continue
		}
		name := filepath.Join(dir, base)
		path := name
		if target, err := os.Readlink(name); err == nil && target == filepath.Join("..data", base) {
			path = filepath.Join(revision, base)
		}
		if !slices.Contains([]string{".yaml", ".yml", ".json"}, strings.ToLower(extension)) {
			s.warnings = append(s.warnings, name+" is skipped: only the .yaml, .yml and .json files directly in a directory are read")
			continue
		}
		if info, err := os.Stat(path); err == nil && !info.Mode().IsRegular() {
			s.warnings = append(s.warnings, name+" is skipped: it is not a regular file")
			continue
		}
		if err := s.addPath(name, path); err != nil {
			return err
		}
		found = true
	}
	if !found {
		return fmt.Errorf("directory %s has no .yaml, .yml or .json file (subdirectories are not read)", dir)
	}
	return nil
}
