package cli

import (
	"time"

	"github.com/spf13/cobra"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

func newDebitCommand(a *cli) *cobra.Command {
	cost, plan := int64(1), ""
	cmd := &cobra.Command{
		Use:     "debit POLICY KEY",
		GroupID: groupPolicies,
		Short:   "Report a cost that has already been incurred",
		Long: `Report a cost that has already been incurred, such as the tokens of a finished
response. The cost is counted even beyond the limit, or the command fails. Every
policy with a limit accepts debits, unless it limits concurrency.

Under gcra, tokenBucket and leakyBucket, a debt blocks its key for at most one
hour or one period, whichever is longer.

The exit code is 0 if the cost fitted into the limit, and 3 if it did not. Do
not repeat the command after exit code 3, because the cost would count twice.`,
		Example: `  tkcoord debit tokens tenant-3 --cost 1500
  tkcoord debit tokens tenant-3 -n 1500 >/dev/null || echo "over the limit"`,
		Args:              wantArgs(2, 2, "POLICY and KEY"),
		ValidArgsFunction: a.completePolicies(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := validateAmount("--cost", cost); err != nil {
				return err
			}
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			part := &tkcoordv1.ChargePart{Policy: args[0], Key: args[1], Cost: cost, Plan: plan, Incurred: true}
			res, err := c.charge(cmd.Context(), &tkcoordv1.ChargeRequest{Parts: []*tkcoordv1.ChargePart{part}})
			if err != nil {
				return err
			}
			d := jsonv1.DecisionOf(wire.DecisionFromProto(res.Decision), time.Now().UnixMilli())
			return a.showDecision(decisionReport{CheckResponse: jsonv1.CheckResponse{Decision: d}})
		},
	}
	cmd.Flags().Int64VarP(&cost, "cost", "n", cost, "`units` that were used")
	addPlanFlag(cmd, &plan)
	return cmd
}
