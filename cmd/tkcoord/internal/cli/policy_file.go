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
in it and in its subdirectories. All files make one change, and no policy or
domain may be defined in two of them.`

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
	sources []policy.Source
	// visited holds the files that were read, to recognise a file that is named twice. They are grouped by
	// size, so that few must be compared.
	visited  map[int64][]fs.FileInfo
	warnings []string // about skipped directory entries
}

// loadPolicySources reads the files that paths name, in their order. A file that is named more than once is read once.
func loadPolicySources(paths []string, stdin io.Reader) (*policySources, error) {
	s := &policySources{visited: map[int64][]fs.FileInfo{}}
	for i, path := range paths {
		var err error
		switch {
		case path == "":
			err = usagef("the name of a policy file is empty")
		case path != stdinPath:
			err = s.addPath(path)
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

// visit reports whether a file is seen for the first time.
func (s *policySources) visit(info fs.FileInfo) bool {
	if slices.ContainsFunc(s.visited[info.Size()], func(earlier fs.FileInfo) bool { return os.SameFile(earlier, info) }) {
		return false
	}
	s.visited[info.Size()] = append(s.visited[info.Size()], info)
	return true
}

// addPath reads the file or directory at path. A directory without any policy file is an error,
// because --prune would otherwise delete every policy that it should have had.
func (s *policySources) addPath(path string) error {
	info, err := os.Stat(path)
	if err != nil || !info.IsDir() {
		return s.addFile(path, path)
	}
	found, err := s.addDirectory(path, path, nil)
	if err == nil && !found {
		return fmt.Errorf("directory %s has no .yaml, .yml or .json file", path)
	}
	return err
}

func (s *policySources) addFile(name, path string) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil || !s.visit(info) {
		return err
	}
	return s.add(name, f)
}

// addDirectory reads the policy files in dir and its subdirectories, in the order of their names, and reports
// whether there are any. Messages call the directory name. parents are the directories that are being read.
func (s *policySources) addDirectory(name, dir string, parents []fs.FileInfo) (found bool, err error) {
	info, err := os.Stat(dir)
	if err != nil || slices.ContainsFunc(parents, func(p fs.FileInfo) bool { return os.SameFile(p, info) }) {
		return false, err // A link may lead back to a parent.
	}
	// Kubernetes updates a mounted ConfigMap by pointing the link ..data at a new directory, and adds and
	// removes the links to its files afterwards. Only the directory itself has the files of one revision.
	if revision, err := filepath.EvalSymlinks(filepath.Join(dir, "..data")); err == nil {
		dir = revision
	}
	entries, err := os.ReadDir(dir)
	if err != nil {
		return false, err
	}
	for _, entry := range entries {
		base := entry.Name()
		if strings.HasPrefix(base, ".") && base != ".throttlekit"+filepath.Ext(base) {
			continue
		}
		added, err := s.addEntry(filepath.Join(name, base), filepath.Join(dir, base), append(parents, info))
		if err != nil {
			return false, err
		}
		found = found || added
	}
	return found, nil
}

// addEntry reads an entry of a directory, and reports whether it is or contains a policy file.
func (s *policySources) addEntry(name, path string, parents []fs.FileInfo) (found bool, err error) {
	info, err := os.Stat(path)
	switch {
	case err != nil: // The target of a dangling link may have been a directory of policies.
		return false, err
	case info.IsDir():
		return s.addDirectory(name, path, parents)
	case !slices.Contains([]string{".yaml", ".yml", ".json"}, strings.ToLower(filepath.Ext(name))):
		s.warnings = append(s.warnings, name+" is skipped: only .yaml, .yml and .json files are read")
	case !info.Mode().IsRegular():
		s.warnings = append(s.warnings, name+" is skipped: it is not a regular file")
	default:
		return true, s.addFile(name, path)
	}
	return false, nil
}
