package cli

import (
	"fmt"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/tkcoord/tkcoord/internal/testing/docpage"
)

const referenceDir = "../../../../docs/reference/"

// visibleCommands returns the descendants of cmd that the help lists, each before its subcommands.
func visibleCommands(cmd *cobra.Command) (all []*cobra.Command) {
	for _, sub := range cmd.Commands() {
		if sub.IsAvailableCommand() {
			all = append(append(all, sub), visibleCommands(sub)...)
		}
	}
	return all
}

// docs/reference/cli.md has every command and flag, with the texts of the help.
func TestReferenceCommands(t *testing.T) {
	root := newRootCommand(&cli{opts: defaultOptions()})
	hideHostName(root)
	var index, sections strings.Builder
	for _, group := range root.Groups() {
		index.WriteString("\n" + docpage.Header(strings.TrimSuffix(group.Title, ":"), ""))
		for _, top := range root.Commands() {
			if top.GroupID != group.ID || !top.IsAvailableCommand() {
				continue
			}
			index.WriteString(docpage.Row(commandLink(top), docpage.Escape(top.Short)))
			for _, cmd := range append([]*cobra.Command{top}, visibleCommands(top)...) {
				sections.WriteString(commandSection(cmd))
			}
		}
	}
	docpage.CheckParts(t, referenceDir+"cli.md", map[string]string{
		"index": index.String()[1:], "global-flags": flagTable(root.PersistentFlags(), true), "commands": sections.String(),
	}, *update)

	var codes []string
	for _, row := range docpage.Rows(t, referenceDir+"cli.md", "## Exit codes") {
		codes = append(codes, row[0])
	}
	if got, want := fmt.Sprint(codes), fmt.Sprint([]int{exitDone, exitFailed, exitUsage, exitNo, exitOverBound}); got != want {
		t.Errorf("the page has the exit codes %s, want %s", got, want)
	}
}

func commandLink(cmd *cobra.Command) string {
	return fmt.Sprintf("[`%s`](#%s)", strings.TrimPrefix(cmd.CommandPath(), "tkcoord "), strings.ReplaceAll(cmd.CommandPath(), " ", "-"))
}

func commandSection(cmd *cobra.Command) string {
	level := strings.Repeat("#", len(strings.Fields(cmd.CommandPath())))
	text := level + " " + cmd.CommandPath() + "\n\n"
	if cmd.Long == "" {
		text += docpage.Prose(cmd.Short + ".")
	}
	text += docpage.Prose(cmd.Long)
	flags := flagTable(cmd.LocalFlags(), cmd.Name() == "serve")
	if cmd.HasAvailableSubCommands() {
		text += docpage.Header("Subcommand", "Purpose")
		for _, sub := range visibleCommands(cmd) {
			text += docpage.Row(commandLink(sub), docpage.Escape(sub.Short))
		}
		text += "\n"
	}
	if !cmd.HasAvailableSubCommands() || flags != "" {
		text += docpage.Block(cmd.UseLine())
	}
	if flags != "" {
		text += flags + "\n"
	}
	if cmd.HasAvailablePersistentFlags() {
		text += "The subcommands accept these flags too.\n\n"
	}
	return text + "Examples:\n\n" + docpage.Block(strings.ReplaceAll("\n"+cmd.Example, "\n  ", "\n")[1:])
}

// flagTable returns a table of the visible flags, or "" if there are none. If withVariables is true,
// the table names the environment variable of each flag.
func flagTable(flags *pflag.FlagSet, withVariables bool) string {
	var rows string
	flags.VisitAll(func(f *pflag.Flag) {
		if f.Hidden {
			return
		}
		argument, usage := pflag.UnquoteUsage(f)
		name := strings.TrimSpace("--" + f.Name + " " + strings.ToUpper(argument))
		if f.Shorthand != "" {
			name = "-" + f.Shorthand + ", " + name
		}
		cells := []string{"`" + name + "`", flagDefault(f), docpage.Escape(usage)}
		if withVariables && (isSetting(f.Name) || f.Name == "config") {
			cells[0] += "<br>`" + envName(f.Name) + "`"
		}
		rows += docpage.Row(cells...)
	})
	switch {
	case rows == "":
		return ""
	case withVariables:
		return docpage.Header("Flag and variable", "Default", "Description") + rows
	}
	return docpage.Header("Flag", "Default", "Description") + rows
}

// flagDefault returns the default of a flag, or "" if it is the zero value, which the help omits too.
func flagDefault(f *pflag.Flag) string {
	switch {
	case slices.Contains([]string{"", "[]", "false", "0", "0s"}, f.DefValue):
		return ""
	case f.DefValue == hostNameDefault:
		return f.DefValue
	}
	return "`" + strings.Trim(f.DefValue, "[]") + "`"
}

// The help of every command fits a terminal of 80 columns.
func TestHelpWidth(t *testing.T) {
	root := newRootCommand(&cli{opts: defaultOptions()})
	for _, cmd := range append(visibleCommands(root), root) {
		for line := range strings.SplitSeq(cmd.Short+"\n"+cmd.Long+"\n"+cmd.UsageString(), "\n") {
			if n := utf8.RuneCountInString(line); n > 80 {
				t.Errorf("%s --help has a line of %d columns: %s", cmd.CommandPath(), n, line)
			}
		}
	}
}

// quotedCommand matches a command line in the prose of a page, and captures its leading words.
var quotedCommand = regexp.MustCompile("`tkcoord((?:\\s+[a-z][a-z-]*)+)")

// The commands that the pages name in their prose exist. TestDocuments runs only the code blocks.
func TestPagesNameRealCommands(t *testing.T) {
	root := newRootCommand(&cli{opts: defaultOptions()})
	root.InitDefaultCompletionCmd()
	for _, page := range append(pages(t), findPages(t, "docs/decisions/*.md")...) {
		text, err := os.ReadFile(filepath.Join("../../../..", page))
		if err != nil {
			t.Fatal(err)
		}
		for _, match := range quotedCommand.FindAllStringSubmatch(string(text), -1) {
			cmd, rest, err := root.Find(strings.Fields(match[1]))
			if err != nil || cmd.HasSubCommands() && len(rest) > 0 {
				t.Errorf("%s: there is no command %q", page, strings.Fields(match[1]))
			}
		}
	}
}

// docs/reference/ports.md has every listener of serve with its default address, and the ports of dev.
func TestReferencePorts(t *testing.T) {
	const page = referenceDir + "ports.md"
	documented := map[string]string{}
	for _, row := range docpage.Rows(t, page, "## Listeners of a node") {
		documented[row[0]] = row[1]
	}
	newServeCommand(&cli{}).Flags().VisitAll(func(f *pflag.Flag) {
		if !strings.HasPrefix(f.Usage, "`address`") {
			return
		}
		want := f.DefValue
		if want == "" { // The help of an optional listener suggests an address.
			_, example, _ := strings.Cut(f.Usage, "such as ")
			want = "off, by convention " + strings.TrimRight(strings.Split(example, " ")[0], ",;")
		}
		if got := documented["--"+f.Name]; got != want {
			t.Errorf("--%s: the page has the default %q, want %q", f.Name, got, want)
		}
		delete(documented, "--"+f.Name)
	})
	if len(documented) > 0 {
		t.Errorf("the page has listeners that serve lacks: %v", documented)
	}

	base, err := strconv.Atoi(newDevCommand(&cli{}).Flags().Lookup("base-port").DefValue)
	if err != nil {
		t.Fatal(err)
	}
	dev := devOptions{basePort: base}
	for offset, row := range docpage.Rows(t, page, "## Ports of tkcoord dev") {
		for node, got := range row[1:] {
			if want := dev.address(node, offset); net.JoinHostPort("127.0.0.1", got) != want {
				t.Errorf("%s of node %d: the page has the port %s, want %s", row[0], node, got, want)
			}
		}
	}
}
