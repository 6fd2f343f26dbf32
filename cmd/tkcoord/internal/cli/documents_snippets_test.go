package cli

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/internal/testing/docpage"
)

// The pages for developers show a task once for each client:
//
//	<!-- tabs -->
//	**Python**
//	...
//	**curl**
//	...
//	<!-- end tabs -->
//
// A reader chooses one client, and skips the blocks in the other tabs. A block of Python, TypeScript or Go in a tab is a
// snippet, unless it is a whole file. Each snippet runs as a program of its own, in which a client is already connected, and
// must print the text of each comment "prints TEXT" as a line.

// tabLabels are the tabs of each group, in order. TestDocuments follows the last one.
var tabLabels = []string{"Python", "TypeScript", "Go", "curl"}

// TestSnippets follows each page with tabs once for each programming language. The step "snippets" of .ci/nightly installs
// the Python package and builds the TypeScript package for it.
func TestSnippets(t *testing.T) {
	if !*long {
		t.Skip("only with -long: it needs the client packages")
	}
	for _, page := range pages(t) {
		blocks := blocksOf(t, page)
		if !slices.ContainsFunc(blocks, func(b block) bool { return b.tab != "" }) {
			continue
		}
		for _, label := range tabLabels[:len(tabLabels)-1] {
			t.Run(filepath.Base(page)+"/"+label, func(t *testing.T) {
				t.Parallel()
				follow(t, withCluster(t, chooseTab(blocks, label)))
			})
		}
	}
}

// The prose of the pages for developers needs no knowledge of how tkcoord works.
func TestDeveloperPagesAvoidInternals(t *testing.T) {
	notProse := regexp.MustCompile("(?s)```.*?```|`.*?`|\\]\\(.*?\\)")
	internals := regexp.MustCompile(`(?i)\b(edges?|leas(e[sd]?|ing)|escrows?|raft|throttlekit)\b`)
	for _, page := range findPages(t, "docs/developers/*.md") {
		prose := notProse.ReplaceAllString(docpage.Read(t, filepath.Join("../../../..", page)), "")
		if words := internals.FindAllString(prose, -1); words != nil {
			t.Errorf("%s uses the words %q", page, words)
		}
	}
}

// chooseTab returns the blocks that a reader of the tabs with the label sees.
func chooseTab(blocks []block, label string) []block {
	return slices.DeleteFunc(slices.Clone(blocks), func(b block) bool { return b.tab != "" && b.tab != label })
}

// A tabParser follows the tabs through the lines of a page.
type tabParser struct {
	isInGroup bool
	seen      []string // the labels of the current group
	label     string   // of the current tab, or "" outside a group
}

func (p *tabParser) readLine(line string) error {
	switch label := strings.Trim(line, "*"); {
	case line == "<!-- tabs -->":
		p.isInGroup = true
	case line == "<!-- end tabs -->":
		if !slices.Equal(p.seen, tabLabels) {
			return fmt.Errorf("got the tabs %q, want %q", p.seen, tabLabels)
		}
		*p = tabParser{}
	case p.isInGroup && slices.Contains(tabLabels, label):
		p.seen, p.label = append(p.seen, label), label
	}
	return nil
}

func (b *block) isSnippet() bool {
	return b.tab != "" && b.source == "" && b.saved == "" && slices.Contains([]string{"python", "ts", "go"}, b.lang)
}

var printsComment = regexp.MustCompile(`(?m)(?:#|//) prints (.*)$`)

// runSnippet runs a snippet, and compares its output with its comments.
func (r *reader) runSnippet(b *block) error {
	var command string
	switch text := r.localize(b, b.text); b.lang {
	case "python":
		r.write("snippet.py", "import tkcoord\nclient = tkcoord.Client()\n"+text, 0o644)
		command = "python3 snippet.py\n"
	case "ts":
		r.write("snippet.mts", "import { Client } from 'tkcoord';\nconst client = new Client();\n"+text, 0o644)
		command = "node_modules/.bin/tsc --strict --skipLibCheck --module nodenext --lib es2023 --types node snippet.mts\n" +
			"node snippet.mjs\n"
	case "go":
		r.write("examples/snippet/main.go", goProgramOf(text), 0o644)
		command = "go run ./examples/snippet\n"
	}
	if err := r.shell(b, command, r.dir); err != nil {
		return err
	}
	want := block{page: b.page, line: b.line}
	for _, match := range printsComment.FindAllStringSubmatch(b.text, -1) {
		want.text += match[1] + "\n"
	}
	return r.compare(&want)
}

// linkNodeModules lets the reader import the TypeScript package, as it is built in this repository, and its dependencies.
func (r *reader) linkNodeModules(b *block) error {
	if _, err := os.Stat(filepath.Join(r.dir, "node_modules")); err == nil {
		return nil
	}
	dir, err := filepath.Abs("../../../../clients/typescript")
	if err != nil {
		return err
	}
	const script = "mkdir node_modules\nln -s %[1]q/node_modules/{*,.bin} node_modules\nln -s %[1]q node_modules/tkcoord\n"
	return r.shell(b, fmt.Sprintf(script, dir), r.dir)
}

// goProgramOf returns a program in which a snippet has the variables ctx and e, and can return an error.
func goProgramOf(snippet string) string {
	program := `
func main() {
	cfg, err := edge.ConfigFromEnv()
	if err != nil {
		log.Fatal(err)
	}
	e, err := edge.Open(context.Background(), cfg)
	if err != nil {
		log.Fatal(err)
	}
	defer e.Close()
	if err := run(context.Background(), e); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context, e *edge.Edge) error {
` + snippet + "return nil\n}\n"
	const sdk = "github.com/tkcoord/tkcoord/edge"
	for _, path := range []string{"context", "errors", "fmt", "log", "net/http", "time", sdk, sdk + "/edgehttp", sdk + "/headers"} {
		if regexp.MustCompile(`\b` + filepath.Base(path) + `\.[A-Z]`).MatchString(program) {
			program = fmt.Sprintf("import %q\n", path) + program
		}
	}
	return "package main\n" + program
}
