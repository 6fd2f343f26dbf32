package cli

import (
	"fmt"

	"github.com/spf13/cobra"

	"github.com/tkcoord/tkcoord/policy"
)

func newPolicyConvertCommand(a *cli) *cobra.Command {
	var files []string
	var strict bool
	cmd := &cobra.Command{
		Use:   "convert -f FILE",
		Short: "Print policy files of any format in tkcoord's own",
		Long: `Print the policies of a file in tkcoord's own format. The file may be native,
ThrottleKit's, or a configuration of envoyproxy/ratelimit. No cluster is needed,
so the command also checks a file.

Applying the output instead of the file changes nothing. A policy of ThrottleKit
gets the key throttlekit, by which the services of throttlekit.v1 go on refusing
the RPCs that ThrottleKit refuses. Comments are not kept.

-f can be repeated, and a directory stands for the policy files in it.`,
		Example: `  tkcoord policy convert -f limits.yaml`,
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if len(files) == 0 {
				return usagef("-f is required: give a policy file, a directory, or - for stdin")
			}
			all, err := a.readPolicies(cmd.Context(), files, strict)
			if err != nil {
				return err
			}
			if _, err := a.stdout.Write(policy.Format(all)); err != nil {
				return fmt.Errorf("write the output: %w", err)
			}
			return nil
		},
	}
	cmd.Flags().StringArrayVarP(&files, "file", "f", nil, "policy `file` or directory, - for stdin; may be repeated")
	registerStrict(cmd.Flags(), "strict", &strict)
	_ = cmd.MarkFlagFilename("file", "yaml", "yml", "json")
	return cmd
}
