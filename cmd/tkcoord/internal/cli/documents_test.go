package cli

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/policy"
)

// The blocks of Go and YAML in README.md and docs/ agree with the examples and the parser. A block
// that cannot be run has a comment with the reason, and its commands and flags must still exist.
// TestDocuments, which needs the build tag slow, runs the other blocks.
func TestCodeBlocks(t *testing.T) {
	t.Parallel()
	for _, page := range pages(t) {
		t.Run(strings.TrimPrefix(page, "docs/"), func(t *testing.T) {
			for _, b := range blocksOf(t, page) {
				b.checkText(t)
			}
		})
	}
}

// withCluster inserts the blocks that start a cluster before the first block that needs one.
func withCluster(t *testing.T, blocks []block) []block {
	i := slices.IndexFunc(blocks, func(b block) bool { return b.needsCluster || b.needsSites })
	if i < 0 {
		return blocks
	}
	tutorial := productionPage
	if blocks[i].needsSites {
		tutorial = sitesPage
	}
	setup := clusterBlocks(t, tutorial)
	setup[0].long, setup[0].stops, blocks[i].stops = blocks[i].long, blocks[i].stops, ""
	return slices.Insert(blocks, i, setup...)
}

// These tutorials start the clusters with which other pages continue.
const (
	productionPage = "docs/operators/production-cluster.md"
	sitesPage      = "docs/operators/three-sites.md"
)

// clusterBlocks returns the blocks of a tutorial that start its clusters.
func clusterBlocks(t *testing.T, tutorial string) []block {
	setup := blocksOf(t, tutorial)
	return setup[:1+slices.IndexFunc(setup, func(b block) bool { return b.completesCluster })]
}

// requireLocalBlocks ends the test before its first command if a block that is run or saved would name
// an address beyond this machine. It also covers the blocks that need -long.
func requireLocalBlocks(t *testing.T, blocks []block) {
	replacer := strings.NewReplacer(loopbackNetworks()...)
	for i := range blocks {
		b := &blocks[i]
		if b.notRun == "" && (b.lang == "sh" || b.saved != "") {
			localize(t, replacer, b.String(), strings.Join(append([]string{b.text, b.answers, b.on}, b.lost...), "\n"))
		}
	}
}

// follow executes the blocks of one page in order. It stops at the first failure, because later
// blocks depend on earlier ones.
func follow(t *testing.T, blocks []block) {
	var r *reader // created only if the page needs one
	for i := range blocks {
		b := &blocks[i]
		if (b.long || len(b.needs) > 0) && !*long {
			return
		}
		if b.notRun != "" || b.lang != "sh" && !b.output && b.saved == "" && !b.isSnippet() {
			continue
		}
		if r == nil {
			r = newReader(t)
		}
		if err := r.execute(b); err != nil {
			t.Fatal(err)
		}
	}
}

// checkText makes the checks that run no command, so it also covers the blocks that need -long.
func (b *block) checkText(t *testing.T) {
	var err error
	switch {
	case b.notRun != "":
		b.checkNamesExist(t)
	case b.isSnippet(): // TestSnippets runs it.
	case b.source != "" || slices.Contains([]string{"go", "python", "js", "ts"}, b.lang):
		err = b.sameAsProgram()
	case b.lang == "yaml":
		err = b.checkPolicies()
	}
	if err != nil {
		t.Error(err)
	}
}

// sameAsProgram compares a block with the file that its comment names. A Go program is compiled with
// the rest of the module.
func (b *block) sameAsProgram() error {
	// "is part of FILE" names consecutive lines of a function's body, without their first tab.
	path, isExcerpt := strings.CutPrefix(b.source, "part of ")
	text, err := os.ReadFile(filepath.Join("../../../..", path))
	if isExcerpt && strings.Contains(strings.ReplaceAll(string(text), "\n\t", "\n"), "\n"+b.text) {
		return nil
	}
	if err == nil && string(text) != b.text {
		err = fmt.Errorf("%s: it is not the text of %s, which the comment names", b, b.source)
	}
	return err
}

// TestExamplesCloseOnSIGTERM checks the source of every example that opens an edge, including those that end too soon for
// TestDocuments to send them a signal. The Go blocks of the pages are copies of these examples.
func TestExamplesCloseOnSIGTERM(t *testing.T) {
	paths, err := filepath.Glob("../../../../examples/*/main.go")
	if err != nil || len(paths) == 0 {
		t.Fatalf("found %d examples: %v", len(paths), err)
	}
	for _, path := range append(paths, "../../../../edge/example_test.go") {
		text, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		before, after, opens := strings.Cut(string(text), "edge.Open(")
		catches := strings.Contains(before, "ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)")
		if opens && (!catches || !strings.HasPrefix(after, "ctx,") || !strings.Contains(after, "defer e.Close()")) {
			t.Errorf("%s must open its edge with a context that ends on SIGTERM, and defer Close", path)
		}
	}
}

// checkPolicies parses a policy file. A name that is also a sample policy of tkcoord dev must have
// the same meaning in all pages.
func (b *block) checkPolicies() error {
	f, err := policy.Parse(b.String(), []byte(b.text))
	if err != nil {
		return err
	}
	samples, err := policy.Parse("samples", samplePolicies)
	if err != nil {
		return err
	}
	var errs []error
	for _, p := range f.Policies {
		for _, s := range samples.Policies {
			if s.Name == p.Name && !s.Equal(p) {
				errs = append(errs,
					fmt.Errorf("%s: policy %s is %s, and among the samples of dev %s",
						b, p.Name, policy.Describe(&p), policy.Describe(&s)))
			}
		}
	}
	return errors.Join(errs...)
}

// The checks find a mistake in a page's commands, output, programs or files.
func TestMistakesInDocuments(t *testing.T) {
	r := newReader(t)
	right := &block{text: "tkcoord cert ca --dir tls\ntkcoord policy preview   # --file is missing: exit code 2\n"}
	if err := r.run(right); err != nil {
		t.Fatal(err)
	}
	said := block{text: "tkcoord: policy preview: --file ...\n"}
	if err := r.compare(&said); err != nil {
		t.Error(err)
	}
	for what, err := range map[string]error{
		"a flag":         r.run(&block{text: "tkcoord cert node a --dir tls --hosts 192.0.2.1\ntrue\n"}),
		"an exit code":   r.run(&block{text: "tkcoord policy preview   # exit code 3\n"}),
		"a machine":      r.run(&block{text: "true\n", directives: directives{on: "192.0.2.8"}}),
		"an output":      r.compare(&block{text: "tkcoord: policy preview: --flie ...\n"}),
		"a program":      (&block{text: "package main\n", directives: directives{source: "examples/web/main.go"}}).sameAsProgram(),
		"an excerpt":     (&block{text: "e.Close()\n", directives: directives{source: "part of examples/web/main.go"}}).sameAsProgram(),
		"a policy":       (&block{text: "version: 2\npolicies:\n  x: { strategy: fixedWidnow, limit: 1, period: 1s }\n"}).checkPolicies(),
		"another sample": (&block{text: "version: 2\npolicies:\n  api: { strategy: fixedWindow, limit: 1, period: 1s }\n"}).checkPolicies(),
	} {
		if err == nil {
			t.Errorf("%s is wrong and was not found", what)
		}
	}
}

// checkNamesExist checks that the commands, flags and directories in a block that is not run exist.
func (b *block) checkNamesExist(t *testing.T) {
	for line := range strings.Lines(strings.ReplaceAll(b.text, "\\\n", "")) {
		line, _, _ = strings.Cut(strings.TrimSpace(line), " #")
		words := strings.Fields(line)
		for _, w := range words {
			dir, _, _ := strings.Cut(w, "...")
			if _, err := os.Stat(filepath.Join("../../../..", dir)); strings.HasPrefix(w, "./") && err != nil {
				t.Errorf("%s: %s: %v", b, line, err)
			}
		}
		line, ok := strings.CutPrefix(line, "go run ./cmd/tkcoord ")
		if !ok {
			line, ok = strings.CutPrefix(line, "tkcoord ")
		}
		if !ok {
			continue
		}
		cmd, args, err := newRootCommand(&cli{opts: defaultOptions()}).Find(strings.Fields(line))
		if err == nil {
			err = cmd.ParseFlags(args)
		}
		if err != nil {
			t.Errorf("%s: %s: %v", b, line, err)
		}
	}
}
