package main

import (
	"flag"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/spf13/cobra"
)

var long = flag.Bool("long", false, "run the tests that install programs")

// commandLine matches the arguments of tkbench in a document or in the help, up to the end of the
// line, a shell comment or a closing backquote.
var commandLine = regexp.MustCompile("(?m)(?:`|^  |go run ./jepsen/cmd/)tkbench ([^`#\n]+)")

// TestDocumentedCommands checks that tkbench accepts every command line that the documents and the
// help show. It does not run the measurements, which take minutes.
func TestDocumentedCommands(t *testing.T) {
	var texts []string
	for _, cmd := range newRootCommand().Commands() {
		texts = append(texts, cmd.Example)
	}
	for _, pattern := range []string{"*.md", "jepsen/*.md", "docs/*.md", "docs/*/*.md"} {
		paths, err := filepath.Glob(filepath.Join("../../..", pattern))
		if err != nil || len(paths) == 0 {
			t.Fatalf("found no documents that match %s: %v", pattern, err)
		}
		for _, path := range paths {
			text, err := os.ReadFile(path)
			if err != nil {
				t.Fatal(err)
			}
			texts = append(texts, string(text))
		}
	}
	text := strings.ReplaceAll(strings.Join(texts, "\n"), "\\\n", "") // A backslash continues a line.
	matches := commandLine.FindAllStringSubmatch(text, -1)
	if len(matches) == 0 {
		t.Fatal("found no command lines")
	}
	for _, match := range matches {
		if err := validateCommandLine(match[1]); err != nil {
			t.Errorf("tkbench %s: %v", match[1], err)
		}
	}
}

func TestInvalidCommands(t *testing.T) {
	for _, line := range []string{
		"bench", "run grants", "run --round 1", "run --nodes 2", "run --only grant", "run --duration 1ms", "eval --regions --out docs",
		"run --only checks --out docs", "run --only clients,checks --out docs",
	} {
		if err := validateCommandLine(line); err == nil {
			t.Errorf("tkbench %s was accepted", line)
		}
	}
}

// validateCommandLine parses and validates the arguments without running the command.
func validateCommandLine(line string) error {
	root := newRootCommand()
	for _, cmd := range root.Commands() {
		cmd.RunE = func(*cobra.Command, []string) error { return nil }
	}
	root.SetArgs(strings.Fields(line))
	return root.Execute()
}

// TestRun builds tkcoord and makes one short measurement of three node processes.
func TestRun(t *testing.T) {
	if testing.Short() {
		t.Skip("the test builds tkcoord")
	}
	var stdout strings.Builder
	root := newRootCommand()
	root.SetOut(&stdout)
	root.SetErr(t.Output())
	root.SetArgs(strings.Fields("run --only checks --duration 100ms --rounds 1 --gubernator off --redis off"))
	if err := root.ExecuteContext(t.Context()); err != nil {
		t.Fatal(err)
	}
	if !strings.Contains(stdout.String(), "tkcoord, HTTP") {
		t.Errorf("the report has no row for strict checks:\n%s", &stdout)
	}
}

// TestRunClients installs the packages and their peers, and replaces their table after one short round.
func TestRunClients(t *testing.T) {
	if !*long {
		t.Skip("the test installs third-party programs; run it with -long")
	}
	dir := t.TempDir()
	page := filepath.Join(dir, "performance.md")
	if err := os.WriteFile(page, []byte("<!-- measured: clients -->\n<!-- end -->\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	root := newRootCommand()
	root.SetOut(t.Output())
	root.SetErr(t.Output())
	root.SetArgs(append(strings.Fields("run --only clients --duration 100ms --rounds 1 --out"), dir))
	if err := root.ExecuteContext(t.Context()); err != nil {
		t.Fatal(err)
	}
	text, err := os.ReadFile(page)
	if rows := regexp.MustCompile(`\| [1-9][\d,.]* µs \|`).FindAll(text, -1); len(rows) != 14 {
		t.Errorf("got %d rows with a processor time, want 14 (%v):\n%s", len(rows), err, text)
	}
}

// TestRunOneNode replaces the tables of one node after one short round.
func TestRunOneNode(t *testing.T) {
	if !*long {
		t.Skip("the test needs Redis; run it with -long")
	}
	text := updateCopyOfPage(t, "run --only one-node --duration 100ms --rounds 1 --kills 1")
	if want := "1 of 100ms each, with one node"; !strings.Contains(text, want) {
		t.Errorf("the page lacks %q:\n%s", want, text)
	}
}

// TestRunEdgeProcess replaces the tables of an edge process after one short round. It accepts missed targets.
func TestRunEdgeProcess(t *testing.T) {
	if testing.Short() {
		t.Skip("the test builds tkcoord")
	}
	text := updateCopyOfPage(t, "run --only edge-process --duration 100ms --rounds 1")
	if want := "1 of 100ms each, with 3 nodes"; !strings.Contains(text, want) {
		t.Errorf("the page lacks %q:\n%s", want, text)
	}
	if verdicts := regexp.MustCompile(`: (met|missed) \|`).FindAllString(text, -1); len(verdicts) != 12 {
		t.Errorf("got %d verdicts, want three for each of four policies:\n%s", len(verdicts), text)
	}
	// A slow machine can only raise these latencies. A lower one means that the checks have bypassed the delay.
	for _, name := range []string{"fixed window, at a node", "slow keys, at a node", "slow keys, at an edge"} {
		_, cells, _ := strings.Cut(text, "| distant, "+name+" | ")
		cell, _, _ := strings.Cut(cells, " ms")
		if p50, err := strconv.ParseFloat(strings.ReplaceAll(cell, ",", ""), 64); err != nil || p50 < 80 {
			t.Errorf("%s: got a median latency of %q ms, want at least the round trip of 80 ms", name, cell)
		}
	}
}

// updateCopyOfPage runs tkbench with the given arguments and with --out for a copy of the performance page, and returns that copy.
func updateCopyOfPage(t *testing.T, args string) string {
	t.Helper()
	old, err := os.ReadFile("../../../docs/performance.md")
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	page := filepath.Join(dir, "performance.md")
	if err := os.WriteFile(page, old, 0o600); err != nil {
		t.Fatal(err)
	}
	root := newRootCommand()
	root.SetOut(t.Output())
	root.SetErr(t.Output())
	root.SetArgs(append(strings.Fields(args), "--out", dir))
	if err := root.ExecuteContext(t.Context()); err != nil {
		t.Fatal(err)
	}
	text, err := os.ReadFile(page)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}
