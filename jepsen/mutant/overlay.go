package mutant

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"go/ast"
	"go/token"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

const (
	module = "github.com/tkcoord/tkcoord"
	// activeDir is the directory of package active, and activeAlias its name in the edited files.
	activeDir, activeAlias = ownDir + "/active", "activeMutant"
)

var switchWord = regexp.MustCompile(`\bBUG\b`)

// Root returns the root of the checkout that contains the working directory.
func Root(ctx context.Context) (string, error) {
	out, err := exec.CommandContext(ctx, "go", "list", "-m", "-f", "{{.Dir}}", module).Output()
	if err != nil {
		return "", fmt.Errorf("find the checkout of tkcoord: %w", err)
	}
	return strings.TrimSpace(string(out)), nil
}

// WriteOverlay applies patches to the checkout that contains the working directory, and writes the
// edited files to dir. It returns the absolute path of the file for the go command's flag -overlay.
func WriteOverlay(ctx context.Context, dir string, patches ...Patch) (string, error) {
	root, err := Root(ctx)
	if err != nil {
		return "", err
	}
	edited, err := applyPatches(root, slices.Concat(patches, []Patch{listMutants(patches)}))
	if err != nil {
		return "", err
	}
	dir, err = filepath.Abs(dir)
	if err != nil {
		return "", err
	}
	overlay := struct{ Replace map[string]string }{map[string]string{}}
	for path, text := range edited {
		// The extension keeps the copy from becoming a package if dir is inside the checkout.
		copied := filepath.Join(dir, strings.TrimPrefix(path, root)+".edited")
		if err := errors.Join(os.MkdirAll(filepath.Dir(copied), 0o755), os.WriteFile(copied, []byte(text), 0o644)); err != nil {
			return "", err
		}
		overlay.Replace[path] = copied
	}
	data, err := json.Marshal(overlay)
	if err != nil {
		return "", err
	}
	path := filepath.Join(dir, "overlay.json")
	return path, os.WriteFile(path, data, 0o644)
}

// listMutants returns a patch that tells package active which mutants the program contains.
func listMutants(patches []Patch) Patch {
	var names strings.Builder
	for _, p := range patches {
		if p.hasSwitch() {
			fmt.Fprintf(&names, "%q, ", p.Name)
		}
	}
	edit := Edit{Package: activeDir, Declaration: "inserted", After: "[]string{", Code: Code{names.String(), 1}}
	return Patch{Edits: []Edit{edit}, file: ownDir + "/overlay.go"}
}

func (p Patch) hasSwitch() bool {
	return slices.ContainsFunc(p.Edits, func(e Edit) bool { return switchWord.MatchString(e.Code.text) })
}

// A change replaces a span of a source file, which is empty for an insertion.
type change struct {
	span
	code    string
	imports []string
	// origin names the edit and its declaration, for errors.
	origin string
}

// applyPatches returns the new text of each file that the patches edit, by its path. The error names
// every edit that does not apply.
func applyPatches(root string, patches []Patch) (map[string]string, error) {
	tree := sourceTree{root: root, fset: token.NewFileSet(), packages: map[string][]*sourceFile{}}
	changes := map[*sourceFile][]change{}
	var errs []error
	for _, p := range patches {
		for _, e := range p.Edits {
			origin := fmt.Sprintf("%s:%d: %s in %s", p.file, e.Code.line, e.Declaration, e.Package)
			at, err := tree.locate(e)
			if err != nil {
				errs = append(errs, fmt.Errorf("%s: %w", origin, err))
				continue
			}
			changes[at.file] = append(changes[at.file], change{at, p.expandCode(root, e), e.Imports, origin})
		}
	}
	edited := map[string]string{}
	for file, list := range changes {
		text, err := file.applyChanges(list)
		edited[file.Name()], errs = text, append(errs, err)
	}
	return edited, errors.Join(errs...)
}

// expandCode returns the code of an edit with its switches. A line directive makes the compiler's
// errors and stack traces name the patch's file.
func (p Patch) expandCode(root string, e Edit) string {
	code := switchWord.ReplaceAllLiteralString(e.Code.text, fmt.Sprintf("%s.Is(%q)", activeAlias, p.Name))
	code = fmt.Sprintf("/*line %s:%d:1*/%s", filepath.Join(root, p.file), e.Code.line, code)
	if follows := e.Replace == "" && e.Before == ""; follows && strings.HasSuffix(code, "\n") {
		return "\n" + code // Whole lines do not continue the line of the text.
	}
	return code
}

// applyChanges returns the text of f with the changes. Insertions may share a place, but no change
// may lie within a replaced text.
func (f *sourceFile) applyChanges(changes []change) (string, error) {
	slices.SortStableFunc(changes, func(a, b change) int { return cmp.Or(cmp.Compare(a.start, b.start), cmp.Compare(a.end, b.end)) })
	var b strings.Builder
	copyText := func(start, end token.Pos) {
		at := f.Position(start)
		fmt.Fprintf(&b, "/*line %s:%d:%d*/%s", at.Filename, at.Line, at.Column, f.text[f.Offset(start):f.Offset(end)])
	}
	next := f.syntax.Name.End()
	b.Write(f.text[:f.Offset(next)])
	for _, spec := range f.missingImports(changes) {
		b.WriteString("; import " + spec)
	}
	for i, c := range changes {
		if c.start < next {
			return "", fmt.Errorf("%s: the edit overlaps the text that is replaced by %s", c.origin, changes[i-1].origin)
		}
		copyText(next, c.start)
		b.WriteString(c.code)
		next = c.end
	}
	copyText(next, f.syntax.FileEnd)
	return b.String(), nil
}

// missingImports returns the import specifications that f needs for the changes.
func (f *sourceFile) missingImports(changes []change) (specs []string) {
	for _, c := range changes {
		if strings.Contains(c.code, activeAlias+".") {
			specs = append(specs, fmt.Sprintf("%s %q", activeAlias, module+"/"+activeDir))
		}
		for _, path := range c.imports {
			spec := strconv.Quote(path)
			if !slices.ContainsFunc(f.syntax.Imports, func(s *ast.ImportSpec) bool { return s.Path.Value == spec }) {
				specs = append(specs, spec)
			}
		}
	}
	slices.Sort(specs)
	return slices.Compact(specs)
}
