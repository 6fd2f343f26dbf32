package main

import (
	"fmt"
	"os"
	"time"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/jepsen/eval"
)

func newEvalCommand() *cobra.Command {
	out, regions := "", false
	cmd := &cobra.Command{
		Use:   "eval",
		Short: "Evaluate how well edges use a shared budget, on virtual time",
		Long: `Run edges and the state machine on virtual time, with demands of many shapes, and
say which part of a budget is used and how many exchanges that takes: with the rule
of the SDK, with the learner of the ThrottleKit contract, with batches of a fixed size,
and with the best of those in hindsight.

It needs no cluster and takes some minutes. docs/evaluation.md is what it writes.`,
		Example: `  tkbench eval
  tkbench eval --out docs`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if regions {
				table, err := eval.Scale(cmd.Context())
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
			begun, n := time.Now(), 0
			cases, distant, published := eval.Grid(), eval.Distant(), eval.Published()
			done := func(r eval.Row) {
				n++
				ours := r.Results[eval.Forecast]
				fmt.Fprintf(cmd.ErrOrStderr(), "%3d/%d  %v: %.4f used, %.0f exchanges\n",
					n, len(cases)+len(distant)+len(published), r.Case, ours.Used, ours.Exchanges)
			}
			r := &eval.Report{}
			var err error
			r.Grid, err = eval.Compare(cmd.Context(), cases, []int64{20, 100}, done)
			if err != nil {
				return err
			}
			r.Distant, err = eval.Compare(cmd.Context(), distant, nil, done)
			if err != nil {
				return err
			}
			r.Published, err = eval.Compare(cmd.Context(), published, []int64{20}, done)
			if err != nil {
				return err
			}
			fmt.Fprintf(cmd.ErrOrStderr(), "took %v\n", time.Since(begun).Round(time.Second))
			if out != "" {
				return r.Write(out)
			}
			_, err = fmt.Fprintf(cmd.OutOrStdout(), "%s\n%s\n%s\n%s", r.Summary(), r.Cases(), r.Trips(), r.Theirs())
			return err
		},
	}
	cmd.Flags().StringVar(&out, "out", out, "`directory` to write the document and its plots to")
	cmd.Flags().BoolVar(&regions, "regions", false, "only show what a root has to do for up to 100,000 edges in ten regions")
	cmd.MarkFlagsMutuallyExclusive("out", "regions")
	return cmd
}
