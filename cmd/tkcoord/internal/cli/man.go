package cli

import (
	"github.com/spf13/cobra"
	"github.com/spf13/cobra/doc"
)

// newManCommand writes the man pages of a release. It is hidden: whoever has the
// program has its help.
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
			serve.Flags().Lookup("node-id").DefValue = "the machine's name" // not that of this machine
			root.DisableAutoGenTag = true
			return doc.GenManTree(root, &doc.GenManHeader{Source: "tkcoord " + buildVersion(), Manual: "tkcoord"}, args[0])
		},
	}
}
