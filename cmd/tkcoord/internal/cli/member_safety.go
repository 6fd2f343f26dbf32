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
		Short: "Say whether a node may be taken down now",
		Long: fmt.Sprintf(`Say whether a node may be taken down now, to restart it, upgrade it or give it a
new disk. It may, if the other voters that answer and have caught up are a majority,
no change of the members is under way, and no new server waits to vote.

The exit code is 0 if it may and %d if it may not; then the reason is printed. The
node itself answers the same at /safez.`, exitNo),
		Example: `  tkcoord member safe n2
  until tkcoord member safe n2; do sleep 1; done`,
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
