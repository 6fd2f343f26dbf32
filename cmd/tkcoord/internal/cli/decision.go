package cli

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/api/jsonv1"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/wire"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/strategy"
	"google.golang.org/grpc"
)

// This file has debit, and the code that it shares with check and reserve. All
// of these commands call the public services, as an application would.

// A decisionReport is a decision of the cluster, whose JSON form is that of the HTTP API, or one of check --local,
// which has two more fields.
type decisionReport struct {
	jsonv1.CheckResponse
	// WindowMs is the length of the window. It is 0 for calendar windows.
	WindowMs int64 `json:"window_ms,omitempty"`
	// Source says where the edge got the decision.
	Source string `json:"source,omitempty"`

	boundBy *partReport // the binding part of a request with several parts
}

// fromCluster is the source of decisions that the cluster made, in the text output.
const fromCluster = "cluster"

// newDecisionReport converts a decision of the RateLimiter service. It returns the error of checkDecided.
func newDecisionReport(res *throttlekitv1.Decision) (decisionReport, error) {
	d := jsonv1.DecisionOf(wire.DecisionFromProto(res), time.Now().UnixMilli())
	return decisionReport{CheckResponse: jsonv1.CheckResponse{Decision: d}}, checkDecided(res)
}

// checkDecided returns errUndecided if the cluster could not decide, so that the node applied its --fail mode.
func checkDecided(d *throttlekitv1.Decision) error {
	why := strategy.Reason(d.GetReason())
	if !why.Undecided() {
		return nil
	}
	verb := "denies"
	if d.GetAllowed() {
		verb = "allows"
	}
	err := fmt.Errorf("%w because it is %s; in that case the node %s", errUndecided, reasonText(why.String()), verb)
	return hint(err, "tkcoord status shows whether there is a leader")
}

var errUndecided = errors.New("the cluster could not decide")

// reasonText returns the name of a reason in words, such as "leased elsewhere", or "" if there is no reason.
func reasonText(name string) string {
	if name == strategy.ReasonNone.String() {
		return ""
	}
	return strings.ToLower(strings.ReplaceAll(name, "_", " "))
}

// retryText formats the retry time of a denial with the named reason.
func retryText(reason string, ms int64) string {
	if reason == strategy.ReasonTooLarge.String() || reason == strategy.ReasonBlocked.String() && ms == 0 {
		return "never"
	}
	return formatDuration(ms)
}

// decisionHeader is the table header that matches decisionReport.row.
var decisionHeader = []any{"ALLOWED", "LIMIT", "REMAINING", "RESET", "RESETS IN", "RETRY IN", "REASON", "SOURCE"}

func (d *decisionReport) row() []any {
	retry := ""
	if !d.Allowed {
		retry = retryText(d.Reason, d.RetryAfterMs)
	}
	var limit, remaining any = d.Limit, d.Remaining
	if d.Limit == int64(escrow.MaxCredits) && d.Allowed {
		limit, remaining = "unlimited", "unlimited"
	}
	return []any{
		d.verdict(), limit, remaining, formatSeconds(d.ResetAtMs), formatDuration(d.ResetAfterMs), retry,
		reasonText(d.Reason), cmp.Or(d.Source, fromCluster),
	}
}

// verdict says in one word whether the request was allowed.
func (d *decisionReport) verdict() string {
	if d.Shadow {
		return "shadow"
	}
	return yesNo(d.Allowed)
}

// showDecision prints one decision, and returns errNo if it is a denial.
func (a *cli) showDecision(d decisionReport) error {
	var err error
	if a.opts.output == formatJSON {
		err = writeJSON(a.stdout, d)
	} else {
		var t table
		t.row(decisionHeader...)
		t.row(d.row()...)
		err = t.write(a.stdout)
	}
	if err == nil && !d.Allowed {
		return errNo
	}
	return err
}

// callLimiter is callCluster for an RPC of the RateLimiter service.
func callLimiter[R any](
	ctx context.Context, c *client, e retrySafety, f func(context.Context, throttlekitv1.RateLimiterClient) (R, error),
) (R, error) {
	res, err := callCluster(ctx, c, e, func(ctx context.Context, conn grpc.ClientConnInterface) (R, error) {
		return f(ctx, throttlekitv1.NewRateLimiterClient(conn))
	})
	if errors.Is(err, errUnknownOutcome) && ctx.Err() == nil {
		err = hint(err, "tkcoord status shows whether there is a leader")
	}
	return res, err
}

// newPolicyKeyCommand returns a command whose arguments are one policy and one key.
func newPolicyKeyCommand(
	a *cli, use, short, long, example string, run func(ctx context.Context, c *client, policy, key string) error,
) *cobra.Command {
	return &cobra.Command{
		Use: use, GroupID: groupPolicies, Short: short, Long: long, Example: example,
		Args:              wantArgs(2, 2, "POLICY and KEY"),
		ValidArgsFunction: a.completePolicies(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			return run(cmd.Context(), c, args[0], args[1])
		},
	}
}

// validateAmount returns a usage error unless the value n of a flag is a valid number of credits.
func validateAmount(flag string, n int64) error {
	if n < 1 || n > int64(escrow.MaxCredits) {
		return usagef("%s: got %d, want 1 to %d", flag, n, escrow.MaxCredits)
	}
	return nil
}

func newDebitCommand(a *cli) *cobra.Command {
	n, plan := int64(1), ""
	cmd := newPolicyKeyCommand(a, "debit POLICY KEY", "Charge tokens that were already used",
		`Charge tokens that were already used to a limit. A debit is allowed as long as
any of the limit is left, and the debit that crosses the limit is counted in
full.

The exit code is 0 if the debit was counted, and 3 if the limit was already
exhausted.`,
		`  tkcoord debit tokens tenant-3 -n 1500
  tkcoord debit tokens tenant-3 -n 1500 >/dev/null || echo "budget is used up"`,
		func(ctx context.Context, c *client, policy, key string) error {
			if err := validateAmount("-n", n); err != nil {
				return err
			}
			req := &throttlekitv1.DebitRequest{Policy: policy, Key: key, Tokens: n, Plan: plan, IdempotencyKey: rand.Text()}
			res, err := callLimiter(ctx, c, retryDeduplicated,
				func(ctx context.Context, l throttlekitv1.RateLimiterClient) (*throttlekitv1.DebitResponse, error) {
					return l.Debit(ctx, req)
				})
			if err != nil {
				return err
			}
			d, err := newDecisionReport(res.Decision)
			if err != nil {
				return err
			}
			return a.showDecision(d)
		})
	cmd.Flags().Int64VarP(&n, "tokens", "n", n, "tokens that were used")
	addPlanFlag(cmd, &plan)
	return cmd
}
