package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

// This file has the code that check, debit and reserve share. They call the service Charges, as an
// application would.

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

// checkDecided returns errUndecided if d says that the cluster could not decide.
func checkDecided(d strategy.Decision) error {
	if !d.Reason.Undecided() {
		return nil
	}
	return hint(fmt.Errorf("%w because it is %s", errUndecided, reasonText(d.Reason.String())), leaderHint)
}

const leaderHint = "tkcoord status shows whether there is a leader"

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
	if strategy.PropertiesOfName(reason).WaitingNeverHelps(ms != 0) {
		return "never"
	}
	return formatWait(ms)
}

// formatWait formats the time until an event, such as "1.5s", "2m5s", "3h20m" or "27d9h". From a minute on, it has two units, and is
// rounded up, so that the event has happened after that time.
func formatWait(ms int64) string {
	const second, minute, hour, day = 1000, 60 * 1000, 60 * 60 * 1000, 24 * 60 * 60 * 1000
	if ms < minute {
		return formatDuration(ms)
	}
	if seconds := (ms + second - 1) / second; seconds < hour/second {
		return fmt.Sprintf("%dm%ds", seconds/60, seconds%60)
	}
	if minutes := (ms + minute - 1) / minute; minutes < day/minute {
		return fmt.Sprintf("%dh%dm", minutes/60, minutes%60)
	}
	hours := (ms + hour - 1) / hour
	return fmt.Sprintf("%dd%dh", hours/24, hours%24)
}

// decisionHeader is the table header that matches decisionReport.row.
var decisionHeader = []any{"ALLOWED", "LIMIT", "REMAINING", "RESET", "RESETS IN", "RETRY IN", "REASON", "SOURCE"}

func (d *decisionReport) row() []any {
	retry, resetsIn := "", ""
	if d.ResetAtMs != 0 {
		resetsIn = formatWait(d.ResetAfterMs)
	}
	if !d.Allowed {
		retry = retryText(d.Reason, d.RetryAfterMs)
	}
	var limit, remaining any = d.Limit, d.Remaining
	if d.Limit == int64(escrow.MaxCredits) && d.Allowed {
		limit, remaining = "unlimited", "unlimited"
	} else if d.RemainingIsEstimate && d.Remaining > 0 {
		remaining = fmt.Sprintf("~%d", d.Remaining)
	}
	source := cmp.Or(d.Source, fromCluster)
	if d.Fallback {
		source = "fallback"
	}
	return []any{d.verdict(), limit, remaining, formatSeconds(d.ResetAtMs), resetsIn, retry, reasonText(d.Reason), source}
}

// verdict says whether the request was allowed, and what a balance has paid for it.
func (d *decisionReport) verdict() string {
	if d.Shadow {
		return "shadow"
	}
	if d.FromBalance > 0 {
		return fmt.Sprintf("%s (%d from the balance)", yesNo(d.Allowed), d.FromBalance)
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

// callCharges is callAcrossRestart for an RPC of the service Charges, which the cluster deduplicates.
func callCharges[R any](ctx context.Context, c *client, f func(context.Context, tkcoordv1.ChargesClient) (R, error)) (R, error) {
	res, err := callAcrossRestart(ctx, c, retryDeduplicated, func(ctx context.Context, conn grpc.ClientConnInterface) (R, error) {
		return f(ctx, tkcoordv1.NewChargesClient(conn))
	})
	if errors.Is(err, errUnknownOutcome) && ctx.Err() == nil {
		err = addDefaultHint(err, leaderHint)
	}
	return res, err
}

// validateAmount returns a usage error unless the value n of a flag is a valid number of credits.
func validateAmount(flag string, n int64) error {
	if n < 1 || n > int64(escrow.MaxCredits) {
		return usagef("%s: got %d, want 1 to %d", flag, n, escrow.MaxCredits)
	}
	return nil
}
