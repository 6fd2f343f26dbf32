package cli

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

func newMemberTransferCommand(a *cli) *cobra.Command {
	return &cobra.Command{
		Use:   "transfer [NODE]",
		Short: "Transfer leadership to a given voter, or to any that is up to date",
		Long: `Transfer leadership to a given voter, or to any that is up to date, and print
the new leader. The command fails if the voter has a slow disk, or if slow disks
would prevent the election. A leader with a slow disk takes several seconds to
step down, so the default --timeout of this command is ` + transferTimeout.String() + `.`,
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

// transferTimeout is the default timeout of a transfer. A leader with a slow disk needs time for three writes: the
// entry in flight, the audit record, and the entry that is in flight after that.
const transferTimeout = 30 * time.Second

// transferLeadership transfers leadership to the named node, or to any voter if to is empty, and
// returns the new leader. It succeeds only after a node has named that leader.
func transferLeadership(ctx context.Context, c *client, to string) (*tkcoordv1.Leader, error) {
	before, err := getStatus(ctx, c)
	if err != nil {
		return nil, err
	}
	if c.hasDefaultTimeout && before.Leader != nil {
		c.timeout = transferTimeout
	}
	res, err := callCluster(ctx, c, retryUnsafe,
		func(ctx context.Context, conn grpc.ClientConnInterface) (*tkcoordv1.TransferLeadershipResponse, error) {
			return tkcoordv1.NewAdminClient(conn).TransferLeadership(ctx, &tkcoordv1.TransferLeadershipRequest{NodeId: to})
		})
	if err != nil {
		return nil, err
	}
	// Nodes, including the previous leader, learn of the new leader only after a delay.
	waiting, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	name, _, _ := strings.Cut(to, "/") // A server ID is a name and an incarnation.
	for l := res.Leader; ; {
		isRequested := name == l.GetNodeId() || to == "" && l.GetNodeId() != before.Leader.GetNodeId()
		if l != nil && isRequested {
			return l, nil
		}
		select {
		case <-waiting.Done():
			return nil, explainUnconfirmedTransfer(ctx, l, c.timeout)
		case <-time.After(leaderPollInterval):
		}
		if s, err := getStatus(waiting, c); err == nil {
			l = s.Leader
		}
	}
}

// explainUnconfirmedTransfer returns the error of a transfer after which the requested leader did not appear within timeout.
// l is the leader that was last seen, or nil.
func explainUnconfirmedTransfer(ctx context.Context, l *tkcoordv1.Leader, timeout time.Duration) error {
	switch {
	case ctx.Err() != nil:
		return errInterrupted
	case l == nil:
		return fmt.Errorf("the leader has stepped down, but no new leader is known after %v: run tkcoord status", timeout)
	}
	return fmt.Errorf("the leader has stepped down, but node %s leads now", l.NodeId)
}

// leaderPollInterval is the time between two status requests while waiting for the new leader.
const leaderPollInterval = 50 * time.Millisecond

func (a *cli) showTransfer(l *tkcoordv1.Leader) error {
	if a.opts.output == formatJSON {
		return writeJSON(a.stdout, struct {
			Leader *jsonv1.Leader `json:"leader"`
		}{jsonv1.OptionalLeader(l)})
	}
	return a.print("leader: %s at %s, term %d\n", l.NodeId, l.Address, l.Term)
}
