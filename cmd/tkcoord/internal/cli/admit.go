package cli

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
)

// heartbeatInterval is the time between two heartbeats that renew a slot. A slot expires two
// seconds after its last heartbeat.
const heartbeatInterval = time.Second

// admitFlags are the flags of tkcoord admit.
type admitFlags struct {
	hold    time.Duration
	dropped bool
}

// An admitReport is the JSON output of tkcoord admit.
type admitReport struct {
	decisionReport
	Policy      string `json:"policy"`
	Key         string `json:"key"`
	LeaseID     string `json:"lease_id"` // empty if the request was denied
	ExpiresAt   int64  `json:"lease_expires_at_ms"`
	BindingAxis string `json:"binding_axis"` // the limit that denied the request
	Heartbeats  int    `json:"heartbeats"`
	Released    bool   `json:"released"`
}

func newAdmitCommand(a *cli) *cobra.Command {
	var flags admitFlags
	cmd := &cobra.Command{
		Use:     "admit POLICY [KEY]",
		GroupID: groupPolicies,
		Short:   "Take a slot of a concurrency policy, hold it, and release it",
		Long: `Acquire a slot of a policy that limits concurrency. If the policy also has a
rate limit, one unit is charged to KEY. The command holds the slot for --hold,
sending a heartbeat every second, and then releases it. Ctrl-C releases the slot
immediately.

If the heartbeats stop, for example because the command is killed, the slot
expires after two seconds. The exit code is 3 if the request was denied.`,
		Example: `  tkcoord admit checkout
  tkcoord admit checkout user-17 --hold 30s
  tkcoord admit checkout --hold 5s --dropped`,
		Args:              wantArgs(1, 2, "POLICY and an optional KEY"),
		ValidArgsFunction: a.completePolicies(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if flags.hold < 0 {
				return usagef("--hold: got %v, want a duration that is not negative", flags.hold)
			}
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			return a.admit(cmd.Context(), c, append(args, "")[:2], flags)
		},
	}
	cmd.Flags().DurationVar(&flags.hold, "hold", 0, "how long to hold the slot")
	cmd.Flags().BoolVar(&flags.dropped, "dropped", false, "report the request as failed, which lowers an adaptive limit")
	return cmd
}

// admit acquires a slot, prints the decision, holds the slot for f.hold and releases it. args are
// the policy and the key. admit returns errNo if the request was denied.
func (a *cli) admit(ctx context.Context, c *client, args []string, f admitFlags) error {
	r := &admitReport{Policy: args[0], Key: args[1]}
	idempotencyKey := rand.Text()
	res, err := callLimiter(ctx, c, retryDeduplicated,
		func(ctx context.Context, l throttlekitv1.RateLimiterClient) (*throttlekitv1.AdmitResponse, error) {
			return l.Admit(ctx, &throttlekitv1.AdmitRequest{Policy: r.Policy, Key: r.Key, IdempotencyKey: idempotencyKey})
		})
	if err != nil {
		return err
	}
	r.decisionReport, err = newDecisionReport(res.Decision)
	if err != nil {
		return err
	}
	r.LeaseID, r.ExpiresAt, r.BindingAxis = res.LeaseId, res.LeaseExpiresAt, res.BindingAxis
	if a.opts.output != formatJSON {
		if err := r.write(a); err != nil {
			return err
		}
	}
	if r.LeaseID != "" {
		err = r.holdAndRelease(ctx, c, f)
	}
	switch {
	case a.opts.output == formatJSON:
		err = errors.Join(err, writeJSON(a.stdout, r))
	case r.Released:
		err = errors.Join(err, a.print("released\n"))
	}
	if err == nil && !r.Allowed {
		return errNo
	}
	return err
}

func (r *admitReport) write(a *cli) error {
	var t table
	t.row("ADMITTED", "LIMIT", "REMAINING", "RETRY IN", "REASON", "DENIED BY", "LEASE", "EXPIRES")
	retry := ""
	if !r.Allowed {
		retry = retryText(r.Reason, r.RetryAfterMs)
	}
	t.row(r.verdict(), r.Limit, r.Remaining, retry, reasonText(r.Reason), r.BindingAxis, r.LeaseID, formatMillis(r.ExpiresAt))
	return t.write(a.stdout)
}

// holdAndRelease holds the slot for f.hold, or until ctx is done, and then releases the slot.
func (r *admitReport) holdAndRelease(ctx context.Context, c *client, f admitFlags) error {
	holdErr := r.sendHeartbeats(ctx, c, f.hold)
	_, err := callLimiter(context.WithoutCancel(ctx), c, retrySafe,
		func(ctx context.Context, l throttlekitv1.RateLimiterClient) (*throttlekitv1.ReleaseResponse, error) {
			return l.Release(ctx, &throttlekitv1.ReleaseRequest{LeaseId: r.LeaseID, Dropped: f.dropped})
		})
	if err != nil {
		err = fmt.Errorf("release the slot, which will expire within two seconds: %w", err)
	}
	r.Released = err == nil && holdErr == nil
	return errors.Join(holdErr, err)
}

var errReclaimed = errors.New("the slot expired: no heartbeat arrived for two seconds")

// sendHeartbeats renews the slot every heartbeatInterval until d has passed or ctx is done. It
// returns errReclaimed if the slot has expired.
func (r *admitReport) sendHeartbeats(ctx context.Context, c *client, d time.Duration) error {
	end := time.NewTimer(d)
	defer end.Stop()
	tick := time.NewTicker(heartbeatInterval)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-end.C:
			return nil
		case <-tick.C:
		}
		res, err := callLimiter(ctx, c, retrySafe,
			func(ctx context.Context, l throttlekitv1.RateLimiterClient) (*throttlekitv1.HeartbeatResponse, error) {
				return l.Heartbeat(ctx, &throttlekitv1.HeartbeatRequest{LeaseIds: []string{r.LeaseID}})
			})
		switch {
		case ctx.Err() != nil:
			return nil
		case err != nil:
			return fmt.Errorf("heartbeat: %w", err)
		case len(res.LiveIds) == 0:
			return errReclaimed
		}
		r.Heartbeats++
		r.ExpiresAt = res.NextDeadline
	}
}
