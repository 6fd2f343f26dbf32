package cli

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/transport"
)

func newSnapshotRestoreCommand(a *cli) *cobra.Command {
	var r recoveryPlan
	node := defaultServeOptions().nodeID
	cmd := &cobra.Command{
		Use:   "restore FILE",
		Short: "Make a new cluster out of a snapshot, when all nodes are gone for good",
		Long: `Make a new cluster out of a snapshot, when all nodes are gone for good.

It writes the data directory of the first node, which must be empty. Start the node
then; the others join it with empty data directories. The cluster has the id of the
old one.

What was granted after the snapshot is not known. So a budget that may have credits
out serves again when its window has ended, which the command prints. With --learn
that is after one longest lease: edges report what they used by then, and those that
cannot be heard may exceed the limit by what is printed. A fleetBudget waits for its
next window all the same.

If one node is left, take tkcoord recover: it has newer data.`,
		Example: `  tkcoord snapshot restore backup.snap --data tkcoord-data --node-id a`,
		Args:    wantArgs(1, 1, "one FILE"),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := a.opts.resolve(cmd); err != nil {
				return err
			}
			r.resolveDataDir(cmd)
			if v := os.Getenv(envName("node-id")); v != "" && !cmd.Flags().Changed("node-id") {
				node = v
			}
			if !isValidName(node) {
				return usagef("--node-id: got %q, want 1 to 63 lower-case letters, digits and inner hyphens", node)
			}
			return a.restore(cmd.Context(), args[0], node, &r)
		},
	}
	r.register(cmd.Flags())
	cmd.Flags().StringVar(&node, "node-id", node, "`name` of the node, as tkcoord serve has it")
	registerYes(cmd, &r.yes)
	return cmd
}

func (a *cli) restore(ctx context.Context, path, node string, r *recoveryPlan) error {
	if err := transport.Vacant(r.data); errors.Is(err, transport.ErrInUse) {
		return hint(err, "if a node is left, see tkcoord recover; if not, clear the directory")
	} else if err != nil {
		return err
	}
	head, m, size, err := readSnapshot(path)
	if err != nil {
		return err
	}
	if err := r.apply(m, head.Index, "snapshot restore", node); err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	if a.opts.output != formatJSON {
		s := newSnapshotReport(path, head, size)
		s.addContents(m)
		t := s.table(time.Now())
		t.row("clock then", r.clockText())
		if err := errors.Join(t.write(a.stdout), a.print("\n"), r.table().write(a.stdout), a.print("%s\n", r.regionsText())); err != nil {
			return err
		}
	}
	var running []string
	for _, m := range head.Members {
		if name, _, _ := strings.Cut(m.ServerID, "/"); m.Voter && isListening(ctx, m.RaftAddress) {
			running = append(running, fmt.Sprintf("%s at %s", name, m.RaftAddress))
		}
	}
	if len(running) > 0 && !r.force {
		return hint(fmt.Errorf("nodes of the old cluster run: %s", strings.Join(running, ", ")),
			"nothing was changed. Stop them first. --force does it all the same: then two clusters may grant the same budgets")
	}
	if err := a.confirmRecovery(ctx, r,
		fmt.Sprintf("Make node %s in %s a cluster out of this? The old one must be gone for good.", node, r.data)); err != nil {
		return err
	}
	if err := transport.RestoreBackup(r.data, node, m, slog.New(slog.DiscardHandler)); err != nil {
		return explainStartError(err)
	}
	if a.opts.output == formatJSON {
		return writeJSON(a.stdout, struct {
			Node       string            `json:"node_id"`
			ClusterID  string            `json:"cluster_id"`
			Generation uint64            `json:"generation"`
			Policies   []reopeningReport `json:"policies"`
		}{node, head.ClusterID, r.generation, r.report()})
	}
	return a.print("restored. Start node %s now; the others join it with empty data directories\n", node)
}
