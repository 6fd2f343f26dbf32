package main

import (
	"context"
	"go/ast"
	"go/parser"
	"go/scanner"
	"go/token"
	"maps"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// changedTests returns the tests that the working tree at root has added or changed since a commit. A
// test has also changed if it uses, directly or not, a declaration in its package's test files that has
// changed, or if it refers to the package's directory testdata and a file there has changed. A test that
// was only moved or renamed, or that differs only in comments and layout, has not changed.
//
// Uses are found by name and without types, so the result may have a few more tests than necessary.
func changedTests(ctx context.Context, root, commit string) ([]*declaration, error) {
	paths, err := changedPaths(ctx, root, commit)
	if err != nil {
		return nil, err
	}
	oldFingerprints, err := fingerprintsAt(ctx, root, commit, paths)
	if err != nil {
		return nil, err
	}
	hasNewData := make(map[string]bool) // It has a key for each directory in which a test may have changed.
	isChanged := make(map[string]bool)
	for _, p := range paths {
		isChanged[p] = true
		if dir, _, isData := strings.Cut("./"+p, "/testdata/"); isData {
			hasNewData[path.Clean(dir)] = true
		} else if isTestFile(p) && !hasNewData[path.Dir(p)] {
			hasNewData[path.Dir(p)] = false
		}
	}
	var tests []*declaration
	for _, dir := range slices.Sorted(maps.Keys(hasNewData)) {
		all, err := readDeclarations(root, dir)
		if err != nil {
			return nil, err
		}
		tests = append(tests, affectedTests(all, func(d *declaration) bool {
			isNew := isChanged[d.file] && !oldFingerprints[d.fingerprint]
			return isNew || d.mentionsTestdata && hasNewData[dir]
		})...)
	}
	return tests, nil
}

// changedPaths returns the files in which the working tree differs from a commit, including the
// deleted ones and those that git does not track yet.
func changedPaths(ctx context.Context, root, commit string) ([]string, error) {
	tracked, err := outputOf(ctx, root, "git", "diff", "-z", "--name-only", "--no-renames", commit, "--")
	if err != nil {
		return nil, err
	}
	untracked, err := outputOf(ctx, root, "git", "ls-files", "-z", "--others", "--exclude-standard")
	return splitPaths(tracked + untracked), err
}

// splitPaths splits the output of a git command with the flag -z.
func splitPaths(output string) []string {
	return strings.FieldsFunc(output, func(r rune) bool { return r == 0 })
}

func isTestFile(name string) bool { return strings.HasSuffix(name, "_test.go") }

// fingerprintsAt returns the set of the fingerprints that the test files among paths had at a commit.
func fingerprintsAt(ctx context.Context, root, commit string, paths []string) (map[string]bool, error) {
	existing, err := outputOf(ctx, root, "git", "ls-tree", "-z", "-r", "--name-only", commit)
	if err != nil {
		return nil, err
	}
	fingerprints := make(map[string]bool)
	for _, file := range splitPaths(existing) {
		if !isTestFile(file) || !slices.Contains(paths, file) {
			continue
		}
		source, err := outputOf(ctx, root, "git", "show", commit+":"+file)
		if err != nil {
			return nil, err
		}
		declarations, _ := parseDeclarations(file, []byte(source)) // If the old file was invalid, all of the new one is new.
		for _, d := range declarations {
			fingerprints[d.fingerprint] = true
		}
	}
	return fingerprints, nil
}

// affectedTests returns the tests among a package's declarations that have changed, or that use a
// declaration that has.
func affectedTests(all []*declaration, hasChanged func(*declaration) bool) (tests []*declaration) {
	byName := make(map[string][]*declaration)
	for _, d := range all {
		for _, name := range d.names {
			byName[name] = append(byName[name], d)
		}
	}
	runBeforeEachTest := slices.Concat(byName["TestMain"], byName["init"])
	for _, d := range all {
		if d.isTest && slices.ContainsFunc(reachableFrom(append([]*declaration{d}, runBeforeEachTest...), byName), hasChanged) {
			tests = append(tests, d)
		}
	}
	return tests
}

// reachableFrom returns the roots, and the declarations that the roots use directly or indirectly. A method
// counts as used if both its name and its type are. For an exported method the type suffices, because the
// product calls the methods of a fake through an interface.
func reachableFrom(roots []*declaration, byName map[string][]*declaration) []*declaration {
	reached := slices.Clone(roots)
	isReached, isUsed := make(map[*declaration]bool), make(map[string]bool)
	for i := 0; i < len(reached); i++ {
		for name := range reached[i].uses {
			if isUsed[name] {
				continue
			}
			isUsed[name] = true
			for _, d := range byName[name] {
				hasUnusedName := d.isMethod && slices.ContainsFunc(d.names, func(name string) bool { return !isUsed[name] })
				if !isReached[d] && !hasUnusedName {
					isReached[d], reached = true, append(reached, d)
				}
			}
		}
	}
	return reached
}

// A declaration is a function, a method, or a group of constants, types or variables at the top level of a test file.
type declaration struct {
	file string // a slash-separated path from the top directory
	// names has the identifiers by which other declarations use this one. A test has exactly one. A method
	// has the name of its type and, unless the method is exported, its own name after a period.
	names    []string
	isMethod bool
	// isTest is true for a function that `go test` runs: a test, a fuzz test or an example.
	isTest bool
	// fingerprint consists of the declaration's tokens, except for the name of a test, and of the build
	// constraint of its file.
	fingerprint string
	// uses is the set of the identifiers that occur in the declaration, each with the period that precedes it, if any.
	uses map[string]bool
	// mentionsTestdata is true if a string in the declaration contains "testdata".
	mentionsTestdata bool
}

// readDeclarations returns the declarations of all test files in dir, which is relative to root and
// need not exist.
func readDeclarations(root, dir string) (all []*declaration, err error) {
	entries, err := os.ReadDir(filepath.Join(root, dir))
	if err != nil && !os.IsNotExist(err) {
		return nil, err
	}
	for _, entry := range entries {
		if !isTestFile(entry.Name()) {
			continue
		}
		file := path.Join(dir, entry.Name())
		source, err := os.ReadFile(filepath.Join(root, file))
		if err != nil {
			return nil, err
		}
		declarations, err := parseDeclarations(file, source)
		if err != nil {
			return nil, err
		}
		all = append(all, declarations...)
	}
	return all, nil
}

var (
	testName        = regexp.MustCompile(`^(Test|Fuzz|Example)($|\P{Ll})`)
	buildConstraint = regexp.MustCompile(`(?m)^//go:build .*`)
)

// parseDeclarations returns the declarations of one test file, without its imports.
func parseDeclarations(file string, source []byte) (all []*declaration, err error) {
	positions := token.NewFileSet()
	parsed, err := parser.ParseFile(positions, file, source, parser.SkipObjectResolution)
	if err != nil {
		return nil, err
	}
	for _, node := range parsed.Decls {
		d := &declaration{file: file, names: declaredNames(node), uses: make(map[string]bool)}
		if len(d.names) == 0 {
			continue
		}
		start := node.Pos()
		if f, ok := node.(*ast.FuncDecl); ok {
			d.isMethod = f.Recv != nil
			if !d.isMethod && testName.MatchString(f.Name.Name) && f.Name.Name != "TestMain" {
				d.isTest, start = true, f.Name.End()
			}
		}
		d.scanTokens(source[positions.Position(start).Offset:positions.Position(node.End()).Offset])
		d.fingerprint += string(buildConstraint.Find(source))
		all = append(all, d)
	}
	return all, nil
}

// declaredNames returns the value of declaration.names for a node.
func declaredNames(node ast.Decl) (names []string) {
	switch node := node.(type) {
	case *ast.FuncDecl:
		if node.Recv == nil {
			return []string{node.Name.Name}
		}
		names = append(names, receiverName(node.Recv.List[0].Type))
		if !node.Name.IsExported() {
			names = append(names, "."+node.Name.Name)
		}
	case *ast.GenDecl:
		for _, spec := range node.Specs {
			switch spec := spec.(type) {
			case *ast.TypeSpec:
				names = append(names, spec.Name.Name)
			case *ast.ValueSpec:
				for _, name := range spec.Names {
					names = append(names, name.Name)
				}
			}
		}
	}
	return slices.DeleteFunc(names, func(name string) bool { return name == "_" })
}

// receiverName returns the name of a receiver's type, which is the first identifier in its expression.
func receiverName(receiver ast.Expr) string {
	for node := range ast.Preorder(receiver) {
		if name, ok := node.(*ast.Ident); ok {
			return name.Name
		}
	}
	return ""
}

// scanTokens sets the fields of d that follow from its source text.
func (d *declaration) scanTokens(source []byte) {
	var s scanner.Scanner
	s.Init(token.NewFileSet().AddFile(d.file, -1, len(source)), source, nil, 0)
	var tokens []string
	previous := token.ILLEGAL
	for _, kind, text := s.Scan(); kind != token.EOF; _, kind, text = s.Scan() {
		switch kind {
		case token.COMMA, token.SEMICOLON: // They come and go with line breaks.
			continue
		case token.IDENT:
			if previous == token.PERIOD {
				d.uses["."+text] = true
			} else {
				d.uses[text] = true
			}
		case token.STRING:
			d.mentionsTestdata = d.mentionsTestdata || strings.Contains(text, "testdata")
		}
		tokens, previous = append(tokens, kind.String(), text), kind
	}
	d.fingerprint = strings.Join(tokens, " ")
}
