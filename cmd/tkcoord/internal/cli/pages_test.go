package cli

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// A block is one piece of code of a page, between ``` and ```. A comment above it
// may say how it is tested, see directives.
type block struct {
	page string
	line int    // of its first line
	lang string // sh, go, yaml; text for what is no code
	text string
	directives
}

// directives are the words of a comment <!-- test: ...; ... --> above a block.
type directives struct {
	notRun  string   // "not run: WHY", which is all that the comment says
	says    string   // "says TEXT": the block goes on until the page ends, and prints that once it is ready
	answers string   // "answers ADDRESS": likewise, and is ready once it listens there
	on      []string // "on X", "on Y": run for each, with the first text replaced by the others
	saved   string   // "saved as FILE" of the reader's directory
	source  string   // "is FILE" of this repository
	lost    []string // "lost ADDRESS": first the node there ends, and its disk is gone
	halted  string   // "halted at INDEX": first an entry halts all nodes; from here on INDEX stands for its index
	long    bool     // "long": the page is followed from here on only with -long
	output  bool     // "output" of the block before; ... stands for anything
}

func (b *block) String() string { return fmt.Sprintf("%s:%d", b.page, b.line) }

// languages are those of blocks. Text is neither run nor read.
var languages = []string{"sh", "go", "yaml", "text", "ini"}

var testComment = regexp.MustCompile(`^<!-- test: (.*) -->$`)

// blocksOf returns the blocks of a page in their order. Code that is indented instead
// has no language, so nobody could tell whether it is to be run.
func blocksOf(t *testing.T, page string) (all []block) {
	t.Helper()
	text, err := os.ReadFile(filepath.Join("../../../..", page))
	if err != nil {
		t.Fatal(err)
	}
	var open *block
	var comment string
	before := ""
	for i, line := range strings.Split(string(text), "\n") {
		switch {
		case open != nil && line == "```":
			all = append(all, *open)
			open = nil
		case open != nil:
			open.text += line + "\n"
		case strings.HasPrefix(line, "```"):
			open = &block{page: page, line: i + 2, lang: strings.TrimPrefix(line, "```")}
			if !slices.Contains(languages, open.lang) {
				t.Errorf("%s:%d: %q, want ``` with one of %v", page, i+1, line, languages)
			}
			open.read(t, comment)
			comment = ""
		case testComment.MatchString(line):
			comment = testComment.FindStringSubmatch(line)[1]
		case strings.HasPrefix(line, "    ") && before == "":
			t.Errorf("%s:%d: an indented block is not tested: put it between ```sh, ```go, ```yaml or ```text and ```", page, i+1)
		case line != "" && comment != "":
			t.Errorf("%s:%d: nothing to test below the comment", page, i+1)
		}
		before = line
	}
	if open != nil {
		t.Errorf("%s: the block has no end", open)
	}
	return all
}

// read takes over the words of the comment.
func (b *block) read(t *testing.T, comment string) {
	var skip bool
	b.notRun, skip = strings.CutPrefix(comment, "not run: ")
	if skip || comment == "" {
		return
	}
	b.notRun = ""
	for _, word := range strings.Split(comment, "; ") {
		name, rest, _ := strings.Cut(word, " ")
		switch {
		case strings.HasPrefix(word, "saved as "):
			b.saved = strings.TrimPrefix(word, "saved as ")
		case name == "says":
			b.says = rest
		case name == "answers":
			b.answers = rest
		case name == "on":
			b.on = append(b.on, rest)
		case name == "is":
			b.source = rest
		case name == "lost":
			b.lost = append(b.lost, rest)
		case strings.HasPrefix(word, "halted at "):
			b.halted = strings.TrimPrefix(word, "halted at ")
		case word == "long":
			b.long = true
		case word == "output":
			b.output = true
		default:
			t.Errorf("%s: the comment says %q", b, word)
		}
	}
}

// pages are those whose blocks are tested.
func pages(t *testing.T) []string {
	t.Helper()
	found, err := filepath.Glob("../../../../docs/*.md")
	if err != nil || len(found) < 5 {
		t.Fatalf("%q, %v", found, err)
	}
	all := []string{"README.md"}
	for _, f := range found {
		all = append(all, "docs/"+filepath.Base(f))
	}
	return all
}
