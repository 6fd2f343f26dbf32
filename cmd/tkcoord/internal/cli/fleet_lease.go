package cli

import (
	"context"
	"crypto/rand"
	"errors"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

// fleetLeaseFlags are the flags of tkcoord fleet-lease.
type fleetLeaseFlags struct {
	want       int64
	domain     string
	secretFile string
}

// A fleetLeaseReport is the JSON output of tkcoord fleet-lease.
type fleetLeaseReport struct {
	Policy         string `json:"policy"`
	Domain         string `json:"domain"`
	Wants          int64  `json:"wants"`
	Capacity       int64  `json:"capacity"`
	ExpiryMs       int64  `json:"expiry_ms"`
	RefreshAfterMs int64  `json:"refresh_interval_ms"`
	RetryAfterMs   int64  `json:"retry_after_ms"`
	Limit          int64  `json:"limit"`
}

func newFleetLeaseCommand(a *cli) *cobra.Command {
	f := fleetLeaseFlags{want: 1}
	cmd := &cobra.Command{
		Use:     "fleet-lease POLICY",
		GroupID: groupPolicies,
		Short:   "Take a Fleet lease from a federated policy",
		Long: `Take a Fleet lease of up to --want units from the current window of a federated
policy, as a ThrottleKit client that decides locally would. A Fleet lease cannot
be returned: units that are unspent at the end of the window are lost.

A node serves this call to callers on its own machine or, if it has a Fleet
secret, to callers that present the secret. The exit code is 3 if no units were
left.`,
		Example: `  tkcoord fleet-lease global --want 64
  tkcoord fleet-lease global --domain tenant-3 --fleet-secret-file fleet.secret`,
		Args:              wantArgs(1, 1, "POLICY"),
		ValidArgsFunction: a.completePolicies(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := validateAmount("--want", f.want); err != nil {
				return err
			}
			secret, err := loadClientSecret(f.secretFile, "fleet-secret")
			if err != nil {
				return err
			}
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			ctx := cmd.Context()
			if secret != "" {
				ctx = metadata.AppendToOutgoingContext(ctx, reason.FleetSecretHeader, secret)
			}
			return a.takeFleetLease(ctx, c, args[0], f)
		},
	}
	cmd.Flags().Int64Var(&f.want, "want", f.want, "units to request")
	cmd.Flags().StringVar(&f.domain, "domain", "", "`key` of the budget; the default is the policy's name")
	registerSecret(cmd.Flags(), &f.secretFile, "fleet-secret", "fleet-secret")
	return cmd
}

func (a *cli) takeFleetLease(ctx context.Context, c *client, policy string, f fleetLeaseFlags) error {
	idempotencyKey := rand.Text()
	res, err := callCluster(ctx, c, retryDeduplicated,
		func(ctx context.Context, conn grpc.ClientConnInterface) (*throttlekitv1.ReserveResponse, error) {
			res, err := throttlekitv1.NewFleetClient(conn).Reserve(ctx, &throttlekitv1.ReserveRequest{
				Policy: policy, Wants: f.want, Caller: &throttlekitv1.Caller{Domain: f.domain}, IdempotencyKey: idempotencyKey,
			})
			if isServiceMissing(err) {
				return &throttlekitv1.ReserveResponse{}, nil
			}
			return res, err
		})
	switch {
	case err != nil:
		return err
	case res.Lease == nil:
		return hint(errors.New("no policy of the cluster is federated"), "tkcoord policy get shows them")
	}
	l := res.Lease
	r := fleetLeaseReport{
		Policy: policy, Domain: f.domain, Wants: f.want, Capacity: l.Capacity, ExpiryMs: l.ExpiryMs,
		RefreshAfterMs: l.RefreshIntervalMs, RetryAfterMs: l.RetryAfterMs, Limit: l.Limit,
	}
	if a.opts.output == formatJSON {
		err = writeJSON(a.stdout, r)
	} else {
		var t table
		t.row("GRANTED", "WANTED", "LIMIT", "EXPIRES", "EXPIRES IN", "RETRY IN")
		retry := ""
		if r.Capacity == 0 {
			retry = formatDuration(r.RetryAfterMs)
		}
		t.row(r.Capacity, r.Wants, r.Limit, formatMillis(r.ExpiryMs), formatDuration(r.RefreshAfterMs), retry)
		err = t.write(a.stdout)
	}
	if err == nil && r.Capacity == 0 {
		return errNo
	}
	return err
}
