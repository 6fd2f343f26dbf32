package cli

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/transport"
)

func newAcceptClockCommand(a *cli) *cobra.Command {
	var yes bool
	cmd := &cobra.Command{
		Use:   "accept-clock",
		Short: "Let the cluster clock follow wall clocks that jumped ahead",
		Long: `Step the cluster clock to the voters' wall clocks, and clear the alarm
clock-jump. Use this only if the wall clocks are right, for example after all
machines were suspended. If they are wrong, correct them instead: the alarm then
clears by itself.

The step cannot be undone. Windows whose period lies before the new time end.
The command is recorded in the audit log.`,
		Example:           "  tkcoord operator accept-clock\n  tkcoord operator accept-clock --yes",
		Args:              wantArgs(0, 0, ""),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, _ []string) error {
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			return a.acceptClock(cmd.Context(), c, yes)
		},
	}
	registerYes(cmd, &yes)
	return cmd
}

func (a *cli) acceptClock(ctx context.Context, c *client, yes bool) error {
	results, err := statusOfAll(ctx, c)
	if err != nil {
		return err
	}
	s := freshestStatus(results)
	if err := checkClockJumped(s); err != nil {
		return err
	}
	err = a.confirm(ctx, yes, "The cluster clock shows   %s.\nThe voters' clocks show   %s, which is %s later.\n"+
		"Step the cluster clock to that time? This cannot be undone.",
		formatSeconds(s.ClockMs), formatSeconds(s.ClockMs+s.MedianLagMs), approximately(time.Duration(s.MedianLagMs)*time.Millisecond))
	if err != nil {
		return err
	}
	res, err := callCluster(ctx, c, retryUnsafe,
		func(ctx context.Context, conn grpc.ClientConnInterface) (*tkcoordv1.AcceptClockResponse, error) {
			return tkcoordv1.NewAdminClient(conn).AcceptClock(ctx, &tkcoordv1.AcceptClockRequest{LagMs: s.MedianLagMs})
		})
	if err != nil {
		return err
	}
	if a.opts.output == formatJSON {
		return writeJSON(a.stdout, map[string]int64{"from_ms": res.FromMs, "to_ms": res.ToMs})
	}
	return a.print("stepped the cluster clock from %s to %s\n", formatSeconds(res.FromMs), formatSeconds(res.ToMs))
}

// checkClockJumped returns an error unless s comes from a leader that waits for a jump to be accepted.
func checkClockJumped(s *tkcoordv1.StatusResponse) error {
	raised := func(kind string) bool {
		return slices.ContainsFunc(s.Alarms, func(a *tkcoordv1.Alarm) bool { return a.Kind == kind })
	}
	switch {
	case !claimsLeadership(s):
		return hint(errors.New("no leader has answered"), "see tkcoord status")
	case raised(transport.AlarmClockJump):
		return nil
	case raised(transport.AlarmClock):
		return hint(errors.New("the wall clocks are behind the cluster clock, which never steps back"),
			"correct them or, if they are right, see The cluster clock ran ahead in docs/operators/recovery.md")
	}
	return errors.New("there is nothing to accept: the cluster clock follows the wall clocks")
}

// approximately formats a positive duration in the largest unit of which it has at least two.
func approximately(d time.Duration) string {
	for _, unit := range []struct {
		size time.Duration
		name string
	}{{24 * time.Hour, "days"}, {time.Hour, "hours"}, {time.Minute, "minutes"}} {
		if d >= 2*unit.size {
			return fmt.Sprintf("%d %s", d.Round(unit.size)/unit.size, unit.name)
		}
	}
	return pluralize(int64(d.Round(time.Second)/time.Second), "second")
}
