package cli

import (
	"context"
	"fmt"
	"strconv"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"google.golang.org/grpc"
)

func newPolicyRevokeCommand(a *cli) *cobra.Command {
	var yes bool
	cmd := &cobra.Command{
		Use:   "revoke NAME TOKEN",
		Short: "Take a lock, permits or a slot away from a stuck holder",
		Long: `Revoke the lock, the permits or the slot that have a fencing token under a
concurrency policy. 'tkcoord policy status' lists the holders with their tokens.

The cluster refuses the holder's next renewal, which tells the holder to stop.
Others get the permits when the holder releases them, and at the latest when
their TTL ends, so the limit is never exceeded. The holder may acquire them
again like any other caller.

A caller that only waits has no token, and neither has the share of an edge or
a region. To free a share, stop the process that holds it. Revoke under a policy
of the root at the root.`,
		Example: `  tkcoord policy status deploy
  tkcoord policy revoke deploy 1767225600123000`,
		Args:              wantArgs(2, 2, "NAME and TOKEN"),
		ValidArgsFunction: a.completePolicies(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			token, err := strconv.ParseUint(args[1], 10, 64)
			if err != nil || token == 0 {
				return usagef("TOKEN: got %q, want a number from tkcoord policy status; shares and waiters cannot be revoked", args[1])
			}
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			if err := a.confirm(cmd.Context(), yes, fmt.Sprintf("Make the holder of token %d stop its work?", token)); err != nil {
				return err
			}
			return a.revokeHolder(cmd.Context(), c, &tkcoordv1.RevokeHolderRequest{Policy: args[0], Token: token})
		},
	}
	registerYes(cmd, &yes)
	return cmd
}

func (a *cli) revokeHolder(ctx context.Context, c *client, req *tkcoordv1.RevokeHolderRequest) error {
	res, err := callCluster(ctx, c, retrySafe,
		func(ctx context.Context, conn grpc.ClientConnInterface) (*tkcoordv1.RevokeHolderResponse, error) {
			return tkcoordv1.NewAdminClient(conn).RevokeHolder(ctx, req)
		})
	switch {
	case err != nil:
		return err
	case a.opts.output == formatJSON:
		report := newTicketReport(res.Holder)
		report.Token, report.Revoked = req.Token, true // The response lacks them if the permits are already free.
		return writeJSON(a.stdout, report)
	case res.Holder == nil:
		return a.print("revoked token %d, which is now free\n", req.Token)
	}
	return a.print("revoked token %d of %q, which is free in at most %.1fs\n",
		req.Token, res.Holder.Holder, float64(res.Holder.ExpiresInMs)/1000)
}
