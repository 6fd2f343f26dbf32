package main

import (
	"fmt"
	"os"
	"time"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/jepsen/perf/leasing"
)

func newEvalCommand() *cobra.Command {
	out, regions := "", false
	cmd := &cobra.Command{
		Use:   "eval",
		Short: "Count false denials, waiting requests and messages, on virtual time",
		Long: `Run edges and the state machine on virtual time, with many slow keys and with one busy
key. Report the requests that are denied although their limit has room, the requests
that wait for a recall, and the messages that the edges need.

It needs no cluster and takes some minutes. docs/evaluation.md is what it writes.`,
		Example: `  tkbench eval
  tkbench eval --out docs`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if regions {
				table, err := leasing.Scale(cmd.Context())
				if err != nil {
					return err
				}
				_, err = fmt.Fprint(cmd.OutOrStdout(), table)
				return err
			}
			if out != "" {
				if err := os.MkdirAll(out, 0o755); err != nil {
					return err
				}
			}
			begun := time.Now()
			r, err := leasing.Evaluate(cmd.Context(), func(table string) {
				fmt.Fprintf(cmd.ErrOrStderr(), "%v: measuring %s\n", time.Since(begun).Round(time.Second), table)
			})
			if err != nil {
				return err
			}
			if out != "" {
				return r.Write(out)
			}
			return r.Print(cmd.OutOrStdout())
		},
	}
	cmd.Flags().StringVar(&out, "out", out, "`directory` to write the document and its plot to")
	cmd.Flags().BoolVar(&regions, "regions", false, "only show what a root has to do for up to 100,000 edges in ten regions")
	cmd.MarkFlagsMutuallyExclusive("out", "regions")
	return cmd
}
