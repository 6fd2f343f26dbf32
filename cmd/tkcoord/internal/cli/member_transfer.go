package cli

import (
	"context"
	"time"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/api/jsonv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"google.golang.org/grpc"
)

func newMemberTransferCommand(a *cli) *cobra.Command {
	return &cobra.Command{
		Use:   "transfer [NODE]",
		Short: "Transfer leadership to a given voter, or to any that is up to date",
		Example: `  tkcoord operator member transfer
  tkcoord operator member transfer n2`,
		Args:              wantArgs(0, 1, "at most one NODE"),
		ValidArgsFunction: a.completeNode(),
		RunE: func(cmd *cobra.Command, args []string) error {
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			to := ""
			if len(args) > 0 {
				to = args[0]
			}
			leader, err := transferLeadership(cmd.Context(), c, to)
			if err != nil {
				return err
			}
			return a.showTransfer(leader)
		},
	}
}

// transferLeadership transfers leadership to the named node, or to any voter if to is empty, and
// returns the new leader. The leader is nil if the transfer succeeded but the new leader did not
// become known within the timeout.
func transferLeadership(ctx context.Context, c *client, to string) (*tkcoordv1.Leader, error) {
	before, err := getStatus(ctx, c)
	if err != nil {
		return nil, err
	}
	res, err := callCluster(ctx, c, retryUnsafe,
		func(ctx context.Context, conn grpc.ClientConnInterface) (*tkcoordv1.TransferLeadershipResponse, error) {
			return tkcoordv1.NewAdminClient(conn).TransferLeadership(ctx, &tkcoordv1.TransferLeadershipRequest{NodeId: to})
		})
	if err != nil {
		return nil, err
	}
	// Nodes, including the previous leader, learn of the new leader only after a short delay.
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	for l := res.Leader; ; {
		asked := to == l.GetNodeId() || to == "" && l.GetNodeId() != before.Leader.GetNodeId()
		if l != nil && asked {
			return l, nil
		}
		select {
		case <-ctx.Done():
			return nil, nil
		case <-time.After(leaderPollInterval):
		}
		s, err := getStatus(ctx, c)
		if err != nil {
			return nil, nil // the transfer itself has succeeded
		}
		l = s.Leader
	}
}

// leaderPollInterval is the time between two status requests while waiting for the new leader.
const leaderPollInterval = 50 * time.Millisecond

func (a *cli) showTransfer(l *tkcoordv1.Leader) error {
	if a.opts.output == formatJSON {
		return writeJSON(a.stdout, struct {
			Leader *jsonv1.Leader `json:"leader"` // null if the new leader is unknown
		}{jsonv1.OptionalLeader(l)})
	}
	if l == nil {
		return a.print("leadership was transferred\n")
	}
	return a.print("leader: %s at %s, term %d\n", l.NodeId, l.Address, l.Term)
}
