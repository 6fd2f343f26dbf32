// Package mutant inserts deliberate bugs into a build of the product, to show that the suites find
// them. The product's source has no trace of these mutants. Each is a file in the directory bugs that
// lists edits of the source, and the go command applies the edits as an overlay (go build -overlay).
//
// Every edit takes effect only if the environment variable TK_MUTANT names its bug, so one build
// serves all mutants. "Mutants" in CONTRIBUTING.md describes the files.
//
// A second overlay adds an artificial next log format, which the upgrade test uses.
//
// This package is not a stable API.
package mutant

import (
	"bytes"
	"embed"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"strings"
	"sync"
	"testing"

	"go.yaml.in/yaml/v3"

	"github.com/tkcoord/tkcoord/jepsen/mutant/active"
)

// ownDir is the directory of this package, relative to the root of the repository.
const ownDir = "jepsen/mutant"

//go:embed bugs/*.yaml nextformat.yaml
var files embed.FS

// A Patch is a list of edits that belong together.
type Patch struct {
	// Name is the name of the patch's file, without its directory and extension.
	Name string `yaml:"-"`
	// About says what the patched code does. It continues a sentence whose subject is the name.
	About string
	// Models lists the directories of the model checkers and simulations whose TestMutant must find the bug.
	Models []string
	Edits  []Edit

	file string // relative to the root of the repository
}

// An Edit changes one declaration. At most one of Replace, Before and After is set, to a text that
// occurs exactly once in the declaration. Texts are compared token by token, so white space and
// comments do not matter. If none of the three is set, Code is added after the declaration, at the top level.
type Edit struct {
	// Package is a directory, relative to the root of the repository.
	Package string
	// Declaration is the name of a function, type, variable or constant, or Type.Method.
	Declaration            string
	Replace, Before, After string
	Code                   Code
	// Imports lists the packages that Code needs, if the declaration's file may not import them.
	Imports []string
}

// Code is Go source in which the word BUG stands for a condition that is true if the patch is the
// selected mutant.
type Code struct {
	text string
	line int // of the text, in the patch's file
}

// UnmarshalYAML implements yaml.Unmarshaler.
func (c *Code) UnmarshalYAML(n *yaml.Node) error {
	c.line = n.Line
	if n.Style == yaml.LiteralStyle {
		c.line++
	}
	return n.Decode(&c.text)
}

// Bugs returns all mutants, in the order of their files' names.
func Bugs() []Patch { return loadBugs() }

var loadBugs = sync.OnceValue(func() (bugs []Patch) {
	names, _ := fs.Glob(files, "bugs/*.yaml") // Glob fails only for a malformed pattern.
	for _, name := range names {
		bugs = append(bugs, mustLoad(name))
	}
	return bugs
})

// Find returns the mutant with the given name.
func Find(name string) (bug Patch, ok bool) {
	for _, bug := range Bugs() {
		if bug.Name == name {
			return bug, true
		}
	}
	return Patch{}, false
}

// NextFormat returns the patch that adds an artificial log format, for tests of upgrades.
func NextFormat() Patch { return mustLoad("nextformat.yaml") }

// mustLoad returns an embedded patch. It panics if the file is malformed.
func mustLoad(name string) Patch {
	data, readErr := files.ReadFile(name)
	p, err := parsePatch(path.Join(ownDir, name), data)
	if err := errors.Join(readErr, err); err != nil {
		panic(err)
	}
	return p
}

func parsePatch(file string, data []byte) (Patch, error) {
	p := Patch{Name: strings.TrimSuffix(path.Base(file), ".yaml"), file: file}
	decoder := yaml.NewDecoder(bytes.NewReader(data))
	decoder.KnownFields(true)
	if err := decoder.Decode(&p); err != nil {
		return p, fmt.Errorf("%s: %w", file, err)
	}
	return p, nil
}

// Setting returns the entry of an environment that selects the mutant with the given name.
func Setting(name string) string { return active.Variable + "=" + name }

// SkipUnlessSelected skips a test that must find a mutant, unless one is selected.
func SkipUnlessSelected(t testing.TB) {
	// NB: The cache of go test notices a variable only if a test reads it, which active.Name would not do.
	if os.Getenv(active.Variable) == "" {
		t.Skip("this test needs a mutant; run tkjepsen mutants --models")
	}
}
