package cli

import (
	"github.com/spf13/cobra"
	"github.com/spf13/cobra/doc"
)

// newManCommand returns the command that writes the man pages for a release. It is hidden, because
// users have --help.
func newManCommand() *cobra.Command {
	return &cobra.Command{
		Use:               "man DIR",
		GroupID:           groupOther,
		Hidden:            true,
		Short:             "Write the man pages to a directory",
		Example:           "  tkcoord man /usr/local/share/man/man1",
		Args:              wantArgs(1, 1, "a directory"),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, args []string) error {
			root := cmd.Root()
			hideHostName(root)
			root.DisableAutoGenTag = true
			return doc.GenManTree(root, &doc.GenManHeader{Source: "tkcoord " + buildVersion(), Manual: "tkcoord"}, args[0])
		},
	}
}

// hostNameDefault stands for the default of --node-id in generated documents.
const hostNameDefault = "the machine's name"

// hideHostName keeps the name of the build machine out of the documentation of cmd and its subcommands.
func hideHostName(cmd *cobra.Command) {
	if f := cmd.Flags().Lookup("node-id"); f != nil {
		f.DefValue = hostNameDefault
	}
	for _, sub := range cmd.Commands() {
		hideHostName(sub)
	}
}
