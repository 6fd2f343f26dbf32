package cli

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/internal/capacity"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

// maxStateSizeFlag is the name of the flag for the maximum state size.
var maxStateSizeFlag = flagName(fsm.StateBound)

// flagName returns the name of a bound's flag, without its hyphens.
func flagName(name bound.Name) string { return strings.TrimPrefix(name.Flag(), "--") }

// validateMaxStateSize returns an error unless a cluster accepts the value of maxStateSizeFlag.
func validateMaxStateSize(maxSize byteSize) error {
	if field, ok := errors.AsType[*fsm.FieldError](wire.CheckMaxStateSize(int64(maxSize))); ok {
		return fmt.Errorf("--%s: got %v, want %s", maxStateSizeFlag, maxSize, field.Want)
	}
	return nil
}

func newBoundsCommand(a *cli) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "bounds",
		Short: "Show who uses the state and the bounds of a node",
		Long: `Show the size of the cluster's state, with the policies and callers that
use the most and how much more each of them may take. Also show the limit and
the use of each bound of the node that responds. One caller alone can take 80 %
of such a bound, so that the others are not affected when it reaches its part.

'tkcoord operator bounds set' changes the maximum state size. The bounds of a
node are flags of 'tkcoord serve'.`,
		Example: `  tkcoord operator bounds
  tkcoord operator bounds set --max-state-bytes 768MiB`,
		Args:              unknownCommand,
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, _ []string) error {
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			res, err := getBounds(cmd.Context(), c)
			if err != nil {
				return err
			}
			return a.showBounds(res)
		},
	}
	cmd.AddCommand(newBoundsSetCommand(a))
	return cmd
}

func getBounds(ctx context.Context, c *client) (*tkcoordv1.GetBoundsResponse, error) {
	return callCluster(ctx, c, retrySafe, func(ctx context.Context, conn grpc.ClientConnInterface) (*tkcoordv1.GetBoundsResponse, error) {
		return tkcoordv1.NewAdminClient(conn).GetBounds(ctx, &tkcoordv1.GetBoundsRequest{})
	})
}

// A boundsReport is the JSON output of tkcoord operator bounds.
type boundsReport struct {
	State      *jsonv1.StateUsage `json:"state"` // null before the bootstrap
	NodeID     string             `json:"node_id"`
	NodeBounds []boundReport      `json:"node_bounds"`
}

// A boundReport describes one bound of a node.
type boundReport struct {
	Name        string `json:"name"`
	Flag        string `json:"flag"`
	Limit       int64  `json:"limit"`
	Used        int64  `json:"used"`
	Largest     string `json:"largest"`
	LargestUsed int64  `json:"largest_used"`
}

func (a *cli) showBounds(res *tkcoordv1.GetBoundsResponse) error {
	r := boundsReport{State: jsonv1.StateUsageOf(res.State), NodeID: res.NodeId}
	for _, b := range res.NodeBounds {
		r.NodeBounds = append(r.NodeBounds, boundReport{b.Name, bound.Name(b.Name).Flag(), b.Limit, b.Used, b.Largest, b.LargestUsed})
	}
	if a.opts.output == formatJSON {
		return writeJSON(a.stdout, r)
	}
	if r.State != nil {
		if err := a.showStateUsage(r.State); err != nil {
			return err
		}
	}
	var t table
	t.row("BOUND OF NODE "+r.NodeID, "USED", "LIMIT", "FLAG", "LARGEST USER")
	for _, b := range r.NodeBounds {
		largest := "-"
		if b.LargestUsed > 0 {
			largest = fmt.Sprintf("%s (%d)", b.Largest, b.LargestUsed)
		}
		t.row(b.Name, fmt.Sprint(b.Used), fmt.Sprint(b.Limit), b.Flag, largest)
	}
	return t.write(a.stdout)
}

// showStateUsage prints the size of the state, followed by an empty line.
func (a *cli) showStateUsage(s *jsonv1.StateUsage) error {
	err := a.print("the state takes %s of its maximum size of %s (--%s)\neach policy can take at least %s\n"+
		"plans and payments have used %s of their reserve of %s\neach node of a cluster needs at least %s of memory for this state\n\n",
		capacity.FormatBytes(s.UsedBytes), capacity.FormatBytes(s.MaxBytes), maxStateSizeFlag,
		capacity.FormatBytes(s.PolicyGuaranteedBytes), capacity.FormatBytes(s.PaidUsedBytes), capacity.FormatBytes(s.PaidReserveBytes),
		capacity.FormatBytes(s.ClusterMemoryBytes))
	if err != nil || len(s.LargestUsers) == 0 {
		return err
	}
	var t table
	t.row("LARGEST USER", "USED", "ROOM LEFT")
	for _, u := range s.LargestUsers {
		t.row(u.Kind+" "+u.Name, capacity.FormatBytes(u.UsedBytes), capacity.FormatBytes(u.RoomBytes))
	}
	t.rows = append(t.rows, nil)
	return t.write(a.stdout)
}

func newBoundsSetCommand(a *cli) *cobra.Command {
	var maxSize byteSize
	var yes bool
	cmd := &cobra.Command{
		Use:   "set",
		Short: "Change the maximum state size of the running cluster",
		Long: `Change the maximum state size. The change takes effect at once on all nodes,
so give them the memory first; see docs/operators/sizing.md. A maximum
below the current use removes nothing: new keys, sessions and other records are
refused until enough have ended.

The command asks for confirmation if it raises the maximum beyond the memory of
a node, or lowers it so far that a policy or a caller has no room left.`,
		Example:           `  tkcoord operator bounds set --max-state-bytes 768MiB`,
		Args:              wantArgs(0, 0, ""),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if !cmd.Flags().Changed(maxStateSizeFlag) {
				return usagef("no size is given: use --%s", maxStateSizeFlag)
			}
			if err := validateMaxStateSize(maxSize); err != nil {
				return usageError{err}
			}
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			if err := a.confirmMaxStateSize(cmd.Context(), c, int64(maxSize), yes); err != nil {
				return err
			}
			return a.setMaxStateSize(cmd.Context(), c, int64(maxSize))
		},
	}
	cmd.Flags().Var(&maxSize, maxStateSizeFlag, "the maximum `size` of the records of all keys and callers")
	registerYes(cmd, &yes)
	return cmd
}

// confirmMaxStateSize states the harm that a new maximum state size would do, also if yes is set, and otherwise asks on the terminal.
func (a *cli) confirmMaxStateSize(ctx context.Context, c *client, maxSize int64, yes bool) error {
	res, err := getBounds(ctx, c)
	if err != nil || res.State == nil { // Before the bootstrap, SetBounds reports the error.
		return err
	}
	hasSmallNodes := a.warnOfSmallNodes(ctx, c, maxSize)
	var harm string
	if shortage := health.DescribeShortage(res.State, maxSize); shortage != "" {
		fmt.Fprintf(a.stderr, "warning: %s\n", oneLine(shortage))
		harm = "New keys, sessions and other records without room will be refused."
	} else if hasSmallNodes && maxSize > res.State.MaxBytes {
		harm = "A node with too little memory can be killed when the state grows."
	}
	return a.confirm(ctx, yes || harm == "", "%s\nChange the maximum state size from %s to %s?",
		harm, capacity.FormatBytes(res.State.MaxBytes), capacity.FormatBytes(maxSize))
}

func (a *cli) setMaxStateSize(ctx context.Context, c *client, maxSize int64) error {
	_, err := callCluster(ctx, c, retrySafe,
		func(ctx context.Context, conn grpc.ClientConnInterface) (*tkcoordv1.SetBoundsResponse, error) {
			return tkcoordv1.NewAdminClient(conn).SetBounds(ctx, &tkcoordv1.SetBoundsRequest{MaxStateBytes: maxSize})
		})
	if err != nil {
		return err
	}
	if a.opts.output == formatJSON {
		return writeJSON(a.stdout, struct {
			MaxStateBytes int64 `json:"max_state_bytes"`
		}{maxSize})
	}
	return a.print("the maximum state size is now %s\n", capacity.FormatBytes(maxSize))
}
