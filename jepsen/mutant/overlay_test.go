package mutant

import (
	"go/ast"
	"go/format"
	"go/parser"
	"go/token"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"golang.org/x/tools/go/packages"
)

// TestOverlayCompiles checks that every edit applies to this checkout, and type-checks the edited
// packages. That takes a fraction of the time of a build.
func TestOverlayCompiles(t *testing.T) {
	for _, bug := range Bugs() {
		if bug.About == "" || !bug.hasSwitch() {
			t.Errorf("%s needs a description, and an edit that uses BUG", bug.file)
		}
	}
	root, err := Root(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	edited, err := applyPatches(root, append([]Patch{NextFormat()}, Bugs()...))
	if err != nil {
		t.Fatalf("%v\nSee \"Mutants\" in CONTRIBUTING.md for how to update an edit.", err)
	}
	cfg := &packages.Config{
		Context: t.Context(), Dir: root, Tests: true, BuildFlags: []string{"-tags=faults"}, Overlay: map[string][]byte{},
		Mode: packages.NeedName | packages.NeedImports | packages.NeedDeps | packages.NeedTypes,
		// Other modules are checked from their source too, but the bodies of their functions do not matter.
		ParseFile: func(fset *token.FileSet, path string, text []byte) (*ast.File, error) {
			file, err := parser.ParseFile(fset, path, text, parser.SkipObjectResolution)
			if err == nil && filepath.Ext(path) == ".go" && !strings.HasPrefix(path, root) {
				for _, d := range file.Decls {
					if function, ok := d.(*ast.FuncDecl); ok {
						function.Body = nil
					}
				}
			}
			return file, err
		},
	}
	var dirs []string
	for path, text := range edited {
		cfg.Overlay[path], dirs = []byte(text), append(dirs, filepath.Dir(path))
	}
	loaded, err := packages.Load(cfg, dirs...)
	if err != nil {
		t.Fatal(err)
	}
	for _, pkg := range loaded {
		for _, err := range pkg.Errors {
			t.Error(err)
		}
	}
}

const sample = `package p

import "fmt"

type T[E any] struct{ n int }

var limit = 3

// add increments n.
func (t *T[E]) add(n int) {
	if n < limit { // Only n < limit counts.
		t.n += n
	}
	fmt.Println(n)
}
`

// patchSample applies patches with the given edits to sample. The patches are called a, b and so on.
func patchSample(t *testing.T, edits ...string) (string, error) {
	t.Helper()
	root := t.TempDir()
	path := filepath.Join(root, "any.go")
	if err := os.WriteFile(path, []byte(sample), 0o644); err != nil {
		t.Fatal(err)
	}
	var patches []Patch
	for i, edit := range edits {
		p, err := parsePatch(string(rune('a'+i))+".yaml", []byte("edits: [{package: ., "+edit+"}]"))
		if err != nil {
			return "", err
		}
		patches = append(patches, p)
	}
	edited, err := applyPatches(root, patches)
	return edited[path], err
}

func TestEditsApply(t *testing.T) {
	got, err := patchSample(t,
		`declaration: T.add, replace: n<limit, code: n < limit && !BUG`,
		`declaration: T.add, before: n < limit, code: BUG ||`,
		`declaration: T.add, after: t.n += n, code: "t.calls++\n"`,
		`declaration: T.add, after: t.n += n, code: "exit()\n"`,
		`declaration: T, after: "struct {", code: "calls int\n"`,
		`declaration: limit, replace: "3", code: "4"`,
		`declaration: limit, imports: [fmt, os], code: "func exit() { os.Exit(1) }\n"`,
	)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := format.Source([]byte(got)); err != nil {
		t.Errorf("%v in\n%s", err, got)
	}
	const want = `package p; import "os"; import activeMutant "github.com/tkcoord/tkcoord/jepsen/mutant/active"
		import "fmt"
		type T[E any] struct { calls int
			n int }
		var limit = 4
		func exit() { os.Exit(1) }
		func (t *T[E]) add(n int) {
			if activeMutant.Is("b") || n < limit && !activeMutant.Is("a") {
				t.n += n
				t.calls++
				exit()
			}
			fmt.Println(n)
		}`
	gotTokens, _ := scanTokens([]byte(got))
	wantTokens, _ := scanTokens([]byte(want))
	if !slices.Equal(gotTokens, wantTokens) {
		t.Errorf("got\n%s\nwant\n%s", got, want)
	}
}

func TestEditsAreRefused(t *testing.T) {
	const replacement = `declaration: T.add, replace: n < limit, code: BUG`
	for _, tt := range []struct{ edit, want string }{
		{`declaration: T.sum, replace: n, code: BUG`, "b.yaml:1: T.sum in .: there is no such declaration"},
		{`declaration: T.add, replace: n > limit, code: BUG`, `b.yaml:1: T.add in .: "n > limit" occurs 0 times`},
		{`declaration: T.add, replace: n, code: BUG`, `b.yaml:1: T.add in .: "n" occurs 5 times`},
		{`declaration: T.add, replace: counts, code: BUG`, "occurs 0 times"},
		{`declaration: T.add, replace: Print, code: BUG`, "occurs 0 times"},
		{`declaration: T.add, before: fmt, after: fmt, code: BUG`, "at most one of"},
		{`declaration: T.add, behind: fmt, code: BUG`, "field behind not found"},
		{replacement, "b.yaml:1: T.add in .: the edit overlaps the text that is replaced by a.yaml:1"},
		{`declaration: T.add, before: limit, code: "-"`, "overlaps"},
	} {
		if _, err := patchSample(t, replacement, tt.edit); err == nil || !strings.Contains(err.Error(), tt.want) {
			t.Errorf("%s: got %v, want an error with %q", tt.edit, err, tt.want)
		}
	}
}

// TestSelection runs a program whose only statement is that of a mutant.
func TestSelection(t *testing.T) {
	const dir = ownDir + "/testdata/program"
	bug, err := parsePatch("loud.yaml", []byte(`edits: [{package: `+dir+`, declaration: main, after: "{", code: "print(BUG)"}]`))
	if err != nil {
		t.Fatal(err)
	}
	overlay, err := WriteOverlay(t.Context(), t.TempDir(), bug)
	if err != nil {
		t.Fatal(err)
	}
	for _, tt := range []struct {
		overlay, name string
		fails         bool
		want          string
	}{
		{overlay, "", false, "false"},
		{overlay, "loud", false, "true"},
		{overlay, "quiet", true, "TK_MUTANT=quiet: this program has no such mutant"},
		{"", "", false, ""},
		{"", "loud", true, "TK_MUTANT=loud: this program was built without the overlay"},
	} {
		cmd := exec.CommandContext(t.Context(), "go", "run", "-overlay="+tt.overlay, module+"/"+dir)
		cmd.Env = append(os.Environ(), Setting(tt.name))
		if out, err := cmd.CombinedOutput(); (err != nil) != tt.fails || !strings.HasPrefix(string(out), tt.want) {
			t.Errorf("%+v: got %v and %q", tt, err, out)
		}
	}
}
