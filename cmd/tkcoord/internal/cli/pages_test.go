package cli

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// A block is a fenced code block of a page. A comment above it may say how it is tested; see
// directives.
type block struct {
	page string
	line int    // of its first line
	lang string // sh, go or yaml; text if the block is not code
	text string
	tab  string // the label of its tab, or ""; see tabLabels
	directives
}

// directives are the contents of a comment <!-- test: ...; ... --> above a block.
type directives struct {
	notRun string // "not run: WHY", which must be the comment's only directive
	// "says TEXT": the block keeps running until the page ends, and is ready when it prints TEXT.
	says string
	// "answers ADDRESS": like says, but the block is ready when it listens at ADDRESS.
	answers string
	// "on ADDRESS": the block runs in the home directory of that machine, which an earlier block has used.
	on string
	// "saved as FILE": the block is written to FILE in the reader's directory.
	saved  string
	source string // "is FILE": the block is a copy of FILE in this repository, and no policy file.
	// "lost ADDRESS": before the block runs, the node at ADDRESS stops and loses its disk. Once the
	// cluster has no leader, the node starts again, as it would under a service manager.
	lost []string
	// "halted at INDEX": before the block runs, an entry halts all nodes. From then on, INDEX
	// stands for that entry's index.
	halted string
	// "generation NUMBER": from this block on, NUMBER stands for the generation that the output of
	// the previous block has named last as the value of --replaces-generation.
	generation string
	// "needs a cluster": before the block runs, the reader follows
	// docs/operators/production-cluster.md, which starts nodes with TLS on 192.0.2.1 to 192.0.2.3.
	needsCluster bool
	// "needs three sites": like "needs a cluster", but with docs/operators/three-sites.md.
	needsSites bool
	// "completes the cluster": the last block of such a tutorial that the reader of another page runs.
	completesCluster bool
	// "needs PROGRAM": the rest of the page runs only with -long, and needs that program. The step
	// "tutorials" of .ci/nightly installs it.
	needs []string
	// "stops TEXT": before the block runs, the running block that contains TEXT is stopped, as with Ctrl-C.
	stops string
	// "after COMMAND": before the block runs, COMMAND causes the failure that the block repairs, or stands in for a block that is
	// not run. Readers do not see it, so they cannot paste it.
	after string
	// "long": the rest of the page runs only with -long.
	long bool
	// "output": the block shows the output of the previous block, where ... matches anything.
	output bool
}

func (b *block) String() string { return fmt.Sprintf("%s:%d", b.page, b.line) }

// languages are the languages that a block may have. Text blocks are neither run nor parsed.
var languages = []string{"sh", "go", "yaml", "text", "ini", "python", "js", "ts", "json", "nginx", "lua", "java", "ruby", "php"}

var testComment = regexp.MustCompile(`^<!-- test: (.*) -->$`)

// blocksOf returns the blocks of a page in order. Indented code is not allowed, because it has no
// language that would say whether to run it.
func blocksOf(t *testing.T, page string) (all []block) {
	t.Helper()
	text, err := os.ReadFile(filepath.Join("../../../..", page))
	if err != nil {
		t.Fatal(err)
	}
	var open *block
	var comment string
	var tabs tabParser
	before := ""
	for i, line := range strings.Split(string(text), "\n") {
		if err := tabs.readLine(line); err != nil {
			t.Errorf("%s:%d: %v", page, i+1, err)
		}
		switch {
		case open != nil && line == "```":
			all = append(all, *open)
			open = nil
		case open != nil:
			open.text += line + "\n"
		case strings.HasPrefix(line, "```"):
			open = &block{page: page, line: i + 2, lang: strings.TrimPrefix(line, "```"), tab: tabs.label}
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
	if tabs.isInGroup {
		t.Errorf("%s: the last group of tabs has no end", page)
	}
	return all
}

// read parses the directives in a comment.
func (b *block) read(t *testing.T, comment string) {
	var skip bool
	b.notRun, skip = strings.CutPrefix(comment, "not run: ")
	if skip && len(strings.Fields(b.notRun)) < 3 {
		t.Errorf("%s: the comment must say in a sentence why the block is not run", b)
	}
	if skip || comment == "" {
		return
	}
	b.notRun = ""
	for word := range strings.SplitSeq(comment, "; ") {
		if !b.readDirective(word) {
			t.Errorf("%s: the comment has the unknown directive %q", b, word)
		}
	}
}

// readDirective parses one directive, and reports whether it is known.
func (d *directives) readDirective(word string) bool {
	switches := map[string]*bool{
		"needs a cluster": &d.needsCluster, "needs three sites": &d.needsSites, "completes the cluster": &d.completesCluster,
		"long": &d.long, "output": &d.output,
	}
	if field := switches[word]; field != nil {
		*field = true
		return true
	}
	for prefix, field := range map[string]*string{
		"saved as ": &d.saved, "says ": &d.says, "answers ": &d.answers, "is ": &d.source, "halted at ": &d.halted, "stops ": &d.stops,
		"generation ": &d.generation, "after ": &d.after, "on ": &d.on,
	} {
		if rest, ok := strings.CutPrefix(word, prefix); ok {
			*field = rest
			return true
		}
	}
	for prefix, field := range map[string]*[]string{"lost ": &d.lost, "needs ": &d.needs} {
		if rest, ok := strings.CutPrefix(word, prefix); ok {
			*field = append(*field, rest)
			return true
		}
	}
	return false
}

// pages returns the pages whose blocks are tested.
func pages(t *testing.T) []string {
	t.Helper()
	return findPages(t, "README.md", "docs/*.md", "docs/developers/*.md", "docs/operators/*.md", "docs/reference/*.md")
}

// findPages returns the paths, relative to the repository, of the pages that match the patterns.
func findPages(t *testing.T, patterns ...string) (all []string) {
	t.Helper()
	for _, pattern := range patterns {
		found, err := fs.Glob(os.DirFS("../../../.."), pattern)
		if err != nil {
			t.Fatal(err)
		}
		all = append(all, found...)
	}
	if len(all) < 5 {
		t.Fatalf("the patterns %q match only %q", patterns, all)
	}
	return all
}
