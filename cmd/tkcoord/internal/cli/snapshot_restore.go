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
		Short: "Rebuild a cluster from a snapshot after losing all nodes",
		Long: `Rebuild a cluster from a snapshot after all nodes are permanently lost.

The command writes the data directory of the first node, which must be empty.
Start that node, and then start the other nodes with empty data directories. The
new cluster has the ID of the old one.

Grants that were made after the snapshot are unknown. A budget that may have
outstanding credits therefore denies requests until its window ends; the command
prints these times. With --learn, a budget serves again after one maximum lease
TTL, by which time the edges have reported the leased credits that they used.
Other usage that the state lacks stays unknown, so a key may then exceed its
limit by the printed amount. A fleetBudget waits for its next window even with
--learn.

If any node survives, use 'tkcoord recover' instead, because the node has newer
data than the snapshot.`,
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
	cmd.Flags().StringVar(&node, "node-id", node, "`name` of the node, the same as for tkcoord serve")
	cmd.Flags().BoolVar(&r.drill, "drill", false, "test the backup: the copy gets a new cluster ID, so that it cannot affect production")
	registerYes(cmd, &r.yes)
	return cmd
}

func (a *cli) restore(ctx context.Context, path, node string, r *recoveryPlan) error {
	if err := transport.CheckVacant(r.data); errors.Is(err, transport.ErrInUse) {
		return hint(err, "if a node is left, see tkcoord recover; if not, clear the directory")
	} else if err != nil {
		return err
	}
	head, m, size, err := readSnapshot(path)
	if err != nil {
		return err
	}
	if r.drill { // The copy is another cluster, so the original may be running.
		transport.PrepareDrill(m)
		head.ClusterID, r.force, r.yes = m.ClusterID(), true, true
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
		return hint(fmt.Errorf("nodes of the old cluster are running: %s", strings.Join(running, ", ")),
			"nothing was changed. Stop them first. --force proceeds anyway, but two clusters may then grant the same budgets")
	}
	if err := a.confirmRecovery(ctx, r,
		fmt.Sprintf("Restore this snapshot as node %s in %s? The old cluster must be permanently lost.", node, r.data)); err != nil {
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
