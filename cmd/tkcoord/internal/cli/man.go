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
		GroupID:           groupNodes,
		Hidden:            true,
		Short:             "Write the man pages to a directory",
		Example:           "  tkcoord man /usr/local/share/man/man1",
		Args:              wantArgs(1, 1, "a directory"),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, args []string) error {
			root := cmd.Root()
			serve, _, err := root.Find([]string{"serve"})
			if err != nil {
				return err
			}
			// instead of the build machine's name
			serve.Flags().Lookup("node-id").DefValue = "the machine's name"
			root.DisableAutoGenTag = true
			return doc.GenManTree(root, &doc.GenManHeader{Source: "tkcoord " + buildVersion(), Manual: "tkcoord"}, args[0])
		},
	}
}
