package cli

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/internal/testing/docpage"
)

var (
	linkIn    = regexp.MustCompile(`\]\(([^)\s]+)\)`)
	headingIn = regexp.MustCompile(`(?m)^#+ (.*)$`)
	codeIn    = regexp.MustCompile("(?s)```.*?```")
	noAnchor  = regexp.MustCompile(`[^a-z0-9 _-]`)
)

// Each link of a page leads to a file that exists, and to a heading that it has.
func TestLinks(t *testing.T) {
	t.Parallel()
	links, anchors := 0, map[string]map[string]bool{}
	for _, page := range findPages(t, "*.md", "*/*.md", "docs/*/*.md") {
		page = filepath.Join("../../../..", page)
		text, err := os.ReadFile(page)
		if err != nil {
			t.Fatal(err)
		}
		for _, m := range linkIn.FindAllStringSubmatch(codeIn.ReplaceAllString(string(text), ""), -1) {
			if strings.Contains(m[1], "://") {
				continue
			}
			links++
			name, anchor, _ := strings.Cut(m[1], "#")
			to := page
			if name != "" {
				to = filepath.Join(filepath.Dir(page), name)
			}
			if _, err := os.Stat(to); err != nil {
				t.Errorf("%s links to %s: %v", page, m[1], err)
				continue
			}
			if anchor == "" {
				continue
			}
			if anchors[to] == nil {
				anchors[to] = anchorsOf(t, to)
			}
			if !anchors[to][anchor] {
				t.Errorf("%s links to %s, which has no such heading", page, m[1])
			}
		}
	}
	if links < 50 {
		t.Errorf("only %d links were found", links)
	}
}

// The home page of the site begins with the opening of the README, which ends at the README's first section.
func TestHomePageHasTheOpeningOfTheReadme(t *testing.T) {
	t.Parallel()
	opening, _, _ := strings.Cut(docpage.Read(t, "../../../../README.md"), "\n## ")
	opening = strings.ReplaceAll(opening, "](docs/", "](")
	if !strings.HasPrefix(docpage.Read(t, "../../../../docs/README.md"), opening) {
		t.Errorf("docs/README.md must begin with this text:\n%s", opening)
	}
}

// The first screen of the README says what the system is, shows it, and states the bound in the words of the guarantees.
func TestFirstScreenOfTheReadme(t *testing.T) {
	t.Parallel()
	const root, screenLines = "../../../../", 30
	unwrap := func(text string) string { return strings.Join(strings.Fields(text), " ") }
	screen := unwrap(strings.Join(strings.Split(docpage.Read(t, root+"README.md"), "\n")[:screenLines], "\n"))
	_, summary, _ := strings.Cut(docpage.Read(t, root+"docs/guarantees.md"), "## Summary\n")
	bound := strings.Join(strings.SplitAfter(unwrap(summary), ". ")[:2], "") // The promise and its assumptions.
	for _, want := range []string{
		"Raft", "rate budgets", "weighted-fair escrow", "concurrency limits", "regions", "leases", "stateless", "edges", "overshoot",
		bound, "(docs/guarantees.md#exceptions)", "(docs/overview.svg)", "(docs/operators/three-sites.md)",
		"one node", "paid plan", "LLM tokens", "partner API",
	} {
		if !strings.Contains(screen, want) {
			t.Errorf("the first %d lines of README.md lack %q", screenLines, want)
		}
	}
	picture := docpage.Read(t, root+"docs/overview.svg")
	for _, label := range []string{"Root", "Region", "node", "edge", "lease", "escrow"} {
		if !regexp.MustCompile(`<text[^>]*>` + label).MatchString(picture) {
			t.Errorf("docs/overview.svg has no label %q", label)
		}
	}
}

// pageReference matches the path of a page, and its anchor, as messages, comments and URLs have them.
var pageReference = regexp.MustCompile(`(docs/[\w/-]+\.md)(?:#([\w-]+))?`)

// The pages and headings that the code and the deployment files name exist.
func TestReferencesToPages(t *testing.T) {
	t.Parallel()
	const root = "../../../../"
	sources := []string{".go", ".proto", ".py", ".ts", ".yaml", ".yml", ".json", ".tpl", ".txt", ".env", ".service", ".html", ".md"}
	ignored := []string{".git", ".mypy_cache", ".venv", "venv", "node_modules", "dist", "site"}
	err := filepath.WalkDir(root, func(path string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if entry.IsDir() && slices.Contains(ignored, entry.Name()) {
			return fs.SkipDir
		}
		if entry.IsDir() || !slices.Contains(sources, filepath.Ext(path)) {
			return nil
		}
		for _, m := range pageReference.FindAllStringSubmatch(docpage.Read(t, path), -1) {
			if _, err := os.Stat(root + m[1]); err != nil || m[2] != "" && !anchorsOf(t, root+m[1])[m[2]] {
				t.Errorf("%s names %s, which does not exist", path, m[0])
			}
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
}

// anchorsOf returns the anchors that GitHub gives the headings of a page.
func anchorsOf(t *testing.T, page string) map[string]bool {
	t.Helper()
	anchors := map[string]bool{}
	for _, h := range headingIn.FindAllStringSubmatch(codeIn.ReplaceAllString(docpage.Read(t, page), ""), -1) {
		anchors[strings.ReplaceAll(noAnchor.ReplaceAllString(strings.ToLower(h[1]), ""), " ", "-")] = true
	}
	return anchors
}

// Readers arrive at any page, so each page defines these terms of ours, in italics, or links them where it first uses them.
func TestPagesDefineOurTerms(t *testing.T) {
	t.Parallel()
	notProse := regexp.MustCompile("(?s:```.*?```)|`.*?`|\\(\\S*#\\S*\\)|(?m:^#.*)")
	for _, page := range findPages(t, "README.md", "docs/*.md", "docs/*/*.md") {
		if page == "docs/reference/glossary.md" {
			continue
		}
		prose := notProse.ReplaceAllString(docpage.Read(t, filepath.Join("../../../..", page)), "")
		for _, term := range []string{`stacks?`, `further\s+windows?`} {
			firstUse := regexp.MustCompile(`(?i)[*\[]?\b` + term + `\b[*\]]?`).FindString(prose)
			isDefinedOrLinked := len(firstUse) == len(strings.Trim(firstUse, "*[]"))+2
			if firstUse != "" && !isDefinedOrLinked {
				t.Errorf("%s uses %q before it defines the term or links to its definition", page, firstUse)
			}
		}
	}
}
