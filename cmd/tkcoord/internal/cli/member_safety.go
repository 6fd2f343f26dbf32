package cli

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"google.golang.org/grpc"
)

func newMemberSafeCommand(a *cli) *cobra.Command {
	return &cobra.Command{
		Use:   "safe NODE",
		Short: "Check whether it is safe to stop a node",
		Long: fmt.Sprintf(`Check whether it is safe to stop a node now, for example to restart it, upgrade
it or replace its disk. It is safe if the other voters that are reachable and up
to date form a majority, no membership change is in progress, no new server
is waiting to become a voter, and no node has an invalid file or an expired
certificate, with which it could not start again. A voter with a slow disk
counts only if the disk of NODE is slow too.

The exit code is 0 if it is safe. Otherwise the exit code is %d, and the reason
is printed. Each node serves the same check for itself at /safez.`, exitNo),
		Example: `  tkcoord operator member safe n2
  until tkcoord operator member safe n2; do sleep 1; done`,
		Args:              wantArgs(1, 1, "one NODE"),
		ValidArgsFunction: a.completeNode(),
		RunE: func(cmd *cobra.Command, args []string) error {
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			res, err := callCluster(cmd.Context(), c, retrySafe,
				func(ctx context.Context, conn grpc.ClientConnInterface) (*tkcoordv1.CheckSafeToStopResponse, error) {
					return tkcoordv1.NewAdminClient(conn).CheckSafeToStop(ctx, &tkcoordv1.CheckSafeToStopRequest{NodeId: args[0]})
				})
			if err != nil {
				return err
			}
			return a.showSafe(args[0], res)
		},
	}
}

func (a *cli) showSafe(node string, res *tkcoordv1.CheckSafeToStopResponse) error {
	var err error
	switch {
	case a.opts.output == formatJSON:
		err = writeJSON(a.stdout, struct {
			Safe   bool   `json:"safe"`
			Reason string `json:"reason,omitempty"`
		}{res.Safe, res.Reason})
	case res.Safe:
		err = a.print("%s may be taken down\n", node)
	default:
		err = a.print("%s\n", res.Reason)
	}
	if err == nil && !res.Safe {
		return errNo
	}
	return err
}
