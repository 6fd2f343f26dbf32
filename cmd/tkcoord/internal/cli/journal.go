package cli

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/server/journal"
)

func newJournalCommand(a *cli) *cobra.Command {
	var from, to string
	cmd := &cobra.Command{
		Use:     "journal DIRECTORY",
		Short:   "Derive the journal's lines from a node's backups",
		GroupID: groupOther,
		Long: `Derive the lines of the journal from the directory of a node's --backup-dir, and
print them. They equal the lines that a node writes, so they fill the gaps of
its files. The command needs no cluster, and as much memory as a node's state.

--from and --to take the IDs that a gap names. Without them, the command prints
all lines since the oldest snapshot. Where the backups lack entries, it prints a
line of the kind gap, and its exit code is 1. Without --from, the few entries
between a recovery and the next snapshot do not affect the exit code.`,
		Example: "  tkcoord journal backups > journal/derived.jsonl",
		Args:    wantArgs(1, 1, "one DIRECTORY"),
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.deriveJournal(cmd.Context(), args[0], from, to)
		},
	}
	cmd.Flags().StringVar(&from, "from", "", "`ID` of the first line")
	cmd.Flags().StringVar(&to, "to", "", "`ID` of the last line")
	return cmd
}

func (a *cli) deriveJournal(ctx context.Context, dir, from, to string) error {
	backups, err := listBackups(dir)
	if err != nil {
		return err
	}
	clusterID := backups.Snapshots[0].Header.ClusterID
	d := journal.Derivation{Problem: func(err error) { fmt.Fprintf(a.stderr, "warning: %s\n", oneLine(err.Error())) }}
	d.From, err = parseLineID("from", from, clusterID)
	if err != nil {
		return err
	}
	d.To, err = parseLineID("to", to, clusterID)
	if err != nil {
		return err
	}
	if to != "" && journal.Compare(d.From, d.To) > 0 {
		return usagef("--to: got %s, want an ID that is not before --from", to)
	}
	out := bufio.NewWriter(a.stdout)
	gaps, err := journal.Derive(ctx, backups, d, out)
	if err := errors.Join(err, out.Flush()); err != nil || len(gaps) == 0 {
		return err
	}
	return fmt.Errorf("the backups lack the entries for %s between %s and %s; all other lines were printed",
		pluralize(len(gaps), "gap"), gaps[0].From, gaps[len(gaps)-1].To)
}

// parseLineID parses the value of a flag, which is empty or the ID of a line of the given cluster.
func parseLineID(flag, id, clusterID string) (fsm.JournalPosition, error) {
	at, ok := journal.ParseID(id)
	switch {
	case id == "":
	case !ok:
		return at, usagef("--%s: got %q, want the ID of a line of the journal", flag, id)
	case at.ClusterID != clusterID && at.ClusterID != "":
		return at, usagef("--%s: got an ID of the cluster %s, but the backups are of %s", flag, at.ClusterID, clusterID)
	}
	return at, nil
}

func newAcceptGapsCommand(a *cli) *cobra.Command {
	var yes bool
	cmd := &cobra.Command{
		Use:   "accept-gaps",
		Short: "End the condition about gaps in the journal",
		Long: `End the condition journal-gap at all nodes that report it. First derive the
missing lines with 'tkcoord journal', if a node has backups of that time. The
command also accepts that a node no longer has a journal.

The gaps are recorded in the audit log. A later gap is a new condition.`,
		Example:           "  tkcoord operator accept-gaps",
		Args:              wantArgs(0, 0, ""),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, _ []string) error {
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			return a.acceptGaps(cmd.Context(), c, yes)
		},
	}
	registerYes(cmd, &yes)
	return cmd
}

// An acceptedGap is an element of the JSON output of tkcoord operator accept-gaps.
type acceptedGap struct {
	Node   string `json:"node_id"`
	From   string `json:"from"`
	To     string `json:"to,omitempty"` // empty for a journal that has stopped
	Reason string `json:"reason"`
}

// A nodeGaps is the open gaps of the node at an address.
type nodeGaps struct {
	address, node string
	gaps          []*tkcoordv1.JournalGap
}

// listOpenGaps returns the nodes that have open gaps. It warns of the nodes that do not respond.
func (a *cli) listOpenGaps(ctx context.Context, c *client) (all []nodeGaps, _ error) {
	results, err := statusOfAll(ctx, c)
	if err != nil {
		return nil, err
	}
	for _, s := range results {
		if s.err != nil {
			fmt.Fprintf(a.stderr, "warning: %s keeps any gaps that it has: %s\n", s.addr, oneLine(s.err.Error()))
			continue
		}
		res, err := acceptGapsAt(ctx, c, s.addr, nil)
		if err != nil {
			return nil, err
		}
		if len(res.Open) > 0 && !slices.ContainsFunc(all, func(n nodeGaps) bool { return n.node == res.NodeId }) {
			all = append(all, nodeGaps{s.addr, res.NodeId, res.Open})
		}
	}
	return all, nil
}

func (a *cli) acceptGaps(ctx context.Context, c *client, yes bool) error {
	nodes, err := a.listOpenGaps(ctx, c)
	if err != nil {
		return err
	}
	var question, text strings.Builder
	for _, n := range nodes {
		fmt.Fprintf(&question, "The journal of node %s may lack %s.\n", n.node, health.DescribeJournalGaps(n.gaps))
	}
	if len(nodes) == 0 {
		text.WriteString("no node reports a gap in its journal\n")
	} else if err := a.confirm(ctx, yes, "%sAccept these gaps? The nodes then no longer report them.", &question); err != nil {
		return err
	}
	accepted := []acceptedGap{}
	var remaining error
	for _, n := range nodes {
		res, err := acceptGapsAt(ctx, c, n.address, n.gaps)
		if err != nil {
			return err
		}
		for _, g := range res.Accepted {
			accepted = append(accepted, acceptedGap{n.node, g.FirstId, g.LastId, g.Reason})
			fmt.Fprintf(&text, "accepted at node %s: %s\n", n.node, health.DescribeJournalGaps([]*tkcoordv1.JournalGap{g}))
		}
		if len(res.Open) > 0 {
			remaining = hint(fmt.Errorf("node %s has meanwhile lost further lines, which were not accepted", n.node), "see tkcoord doctor")
		}
	}
	if a.opts.output == formatJSON {
		return errors.Join(writeJSON(a.stdout, map[string]any{"accepted": accepted}), remaining)
	}
	return errors.Join(a.print("%s", &text), remaining)
}

// acceptGapsAt does not fail over, because each node has its own gaps.
func acceptGapsAt(
	ctx context.Context, c *client, address string, gaps []*tkcoordv1.JournalGap,
) (*tkcoordv1.AcceptJournalGapsResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	node, err := c.connection(ctx, address)
	if err != nil {
		return nil, err
	}
	res, err := tkcoordv1.NewAdminClient(node.conn).AcceptJournalGaps(ctx, &tkcoordv1.AcceptJournalGapsRequest{Gaps: gaps})
	if err != nil {
		return nil, fmt.Errorf("%s: %w", address, describeRPCError(err))
	}
	return res, nil
}
