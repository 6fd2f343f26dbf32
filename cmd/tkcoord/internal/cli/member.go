package cli

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

func newMemberCommand(a *cli) *cobra.Command {
	cmd := newGroupCommand("member", "Check or remove a node, or transfer leadership",
		newMemberSafeCommand(a),
		newMemberTransferCommand(a),
		newMemberRemoveCommand(a),
	)
	cmd.Long = `Check or remove a node, or transfer leadership. 'tkcoord status' lists the
nodes. A new node joins with 'tkcoord serve --join'.

A node that lost its disk rejoins as a new Raft server. Until the new server is
a voter, 'tkcoord status' lists both servers by their server IDs. These commands
accept a server ID in place of a node name.`
	cmd.Example = `  tkcoord operator member safe n2
  tkcoord operator member transfer n2
  tkcoord operator member remove n3`
	return cmd
}

// getStatus returns the status from the first node that responds and is in a cluster.
func getStatus(ctx context.Context, c *client) (*tkcoordv1.StatusResponse, error) {
	s, err := callCluster(ctx, c, retrySafe, func(ctx context.Context, conn grpc.ClientConnInterface) (*tkcoordv1.StatusResponse, error) {
		return tkcoordv1.NewAdminClient(conn).Status(ctx, &tkcoordv1.StatusRequest{})
	})
	if err != nil || len(s.Members) > 0 {
		return s, err
	}
	for _, other := range statusOfEach(ctx, c, c.addrs) {
		if len(other.res.GetMembers()) > 0 {
			return other.res, nil
		}
	}
	return nil, conditionError(health.OfMissingCluster())
}

func newMemberRemoveCommand(a *cli) *cobra.Command {
	var yes bool
	cmd := &cobra.Command{
		Use:   "remove NODE",
		Short: "Remove a node from a cluster permanently",
		Long: `Remove a node from a cluster permanently. The node cannot rejoin with its
current data directory. The command asks for confirmation unless --yes is given.

If you do not know whether a removal succeeded, run the command again. Removing
a node that was already removed is not an error.`,
		Example: `  tkcoord operator member remove n3
  tkcoord operator member remove n3 --yes`,
		Args:              wantArgs(1, 1, "one NODE"),
		ValidArgsFunction: a.completeNode(),
		RunE: func(cmd *cobra.Command, args []string) error {
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			return a.removeMember(cmd.Context(), c, args[0], yes)
		},
	}
	registerYes(cmd, &yes)
	return cmd
}

func (a *cli) removeMember(ctx context.Context, c *client, node string, yes bool) error {
	if !yes {
		s, err := getStatus(ctx, c)
		if err != nil {
			return err
		}
		prompt, err := removalText(s.Members, node)
		if err == nil {
			err = a.confirm(ctx, yes, "%s Remove it?", prompt)
		}
		if errors.Is(err, errNoMember) {
			// The user may be repeating a removal. The cluster decides whether the node was ever a
			// member.
			err = nil
		}
		if err != nil {
			return err
		}
	}
	_, err := callCluster(ctx, c, retryDeduplicated,
		func(ctx context.Context, conn grpc.ClientConnInterface) (*tkcoordv1.RemoveMemberResponse, error) {
			return tkcoordv1.NewAdminClient(conn).RemoveMember(ctx, &tkcoordv1.RemoveMemberRequest{NodeId: node})
		})
	if err != nil {
		return err
	}
	if a.opts.output == formatJSON {
		return writeJSON(a.stdout, struct {
			Removed string `json:"removed"`
		}{node})
	}
	return a.print("removed %s\n", node)
}

// faultToleranceText says how many voters may fail in a cluster with the given number of voters.
func faultToleranceText(voters int) string {
	spare := "none"
	if n := max(0, voters-1) / 2; n > 0 {
		spare = fmt.Sprint(n)
	}
	return fmt.Sprintf("%s of %s may fail", spare, pluralize(voters, "voter"))
}

// removalText describes the consequences of removing a node, for the confirmation prompt.
func removalText(members []*tkcoordv1.Member, node string) (string, error) {
	m, err := findMember(members, node)
	if err != nil {
		return "", err
	}
	switch {
	case m.Replaced:
		return fmt.Sprintf("%s was replaced, and is removed automatically when the new server becomes a voter.", node), nil
	case !m.Voter:
		return fmt.Sprintf("%s is not a voter.", node), nil
	}
	voters := 0
	for _, m := range members {
		if m.Voter {
			voters++
		}
	}
	return fmt.Sprintf("%s is a %s. Now %s; without %s, %s.",
		node, jsonv1.RoleOf(m), faultToleranceText(voters), node, faultToleranceText(voters-1)), nil
}

var errNoMember = errors.New("no member has that name")

// findMember returns the member with the given node name or server ID. It fails with errNoMember if
// there is none, and with another error if several servers have that name.
func findMember(members []*tkcoordv1.Member, name string) (*tkcoordv1.Member, error) {
	var found []*tkcoordv1.Member
	var ids []string
	for _, m := range members {
		switch name {
		case m.ServerId:
			return m, nil
		case m.NodeId:
			found, ids = append(found, m), append(ids, fmt.Sprintf("%s (%s)", m.ServerId, jsonv1.RoleOf(m)))
		}
	}
	switch len(found) {
	case 0:
		return nil, errNoMember
	case 1:
		return found[0], nil
	}
	return nil, hint(fmt.Errorf("several servers are named %q: %s", name, strings.Join(ids, ", ")), "name one of them by its id")
}
