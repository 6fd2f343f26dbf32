package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"time"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/transport"
)

func newSnapshotRestoreCommand(a *cli) *cobra.Command {
	var r recoveryRun
	node := defaultServeOptions().nodeID
	cmd := &cobra.Command{
		Use:   "restore FILE|DIRECTORY",
		Short: "Rebuild a cluster from a snapshot after losing all nodes",
		Long: `Rebuild a cluster from a snapshot after all nodes are permanently lost. A
directory stands for the newest snapshot in it.

The command writes the data directory of the first node, which must be stopped
and must never have been in a cluster. Start that node, and the other nodes join
it with empty data directories. The new cluster has the ID of the old one.

The command refuses to run while nodes of the old cluster do. To tell them from
nodes that run with empty data directories, it queries them: if they use TLS,
give it a certificate with --tls-cert, --tls-key and --tls-ca.

` + choiceHelp + `

If any node survives, use 'tkcoord operator recover' instead, because the node
has newer data than the snapshot.`,
		Example: `  tkcoord snapshot restore backup.snap --data tkcoord-data --node-id a`,
		Args:    wantArgs(1, 1, "one FILE or DIRECTORY"),
		RunE: func(cmd *cobra.Command, args []string) error {
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			if !cmd.Flags().Changed("addr") {
				c.addrs = nil // the default address is this node, which is stopped
			}
			r.resolveDataDir(cmd)
			path, err := chooseSnapshot(args[0])
			if err != nil {
				return err
			}
			if !cmd.Flags().Changed("node-id") {
				if stored, ok := readSnapshotHeader(path); ok && stored.head.Standalone {
					node = stored.head.Node
				}
				node = cmp.Or(os.Getenv(envName("node-id")), node)
			}
			if !isValidName(node) {
				return usagef("--node-id: got %q, want 1 to 63 lower-case letters, digits and inner hyphens", node)
			}
			return a.restore(cmd.Context(), c, path, node, &r)
		},
	}
	r.register(cmd.Flags())
	cmd.Flags().StringVar(&node, "node-id", node, "`name` of the node, the same as for tkcoord serve; a standalone node keeps its name")
	cmd.Flags().BoolVar(&r.drill, "drill", false, "test the backup: the copy gets a new cluster ID, so that it cannot affect production")
	registerYes(cmd, &r.yes)
	return cmd
}

func (a *cli) restore(ctx context.Context, c *client, path, node string, r *recoveryRun) error {
	if err := transport.CheckVacant(r.data); errors.Is(err, transport.ErrInUse) {
		return hint(err, "if a node is left, see tkcoord operator recover; if not, clear the directory")
	} else if errors.Is(err, transport.ErrNodeRunning) {
		return hint(err, "stop it first")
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
		r.choice = cmp.Or(r.choice, chooseService)
	}
	if err := r.apply(m, head.Index, transport.AuditRestore, node); err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	if a.opts.output != formatJSON {
		s := newSnapshotReport(path, head, size)
		s.addContents(m)
		t := s.table(time.Now())
		t.row("clock then", r.clockText())
		if err := errors.Join(t.write(a.stdout), a.print("\n"), r.writeCosts(a.stdout), a.print("%s\n", r.regionsText())); err != nil {
			return err
		}
	}
	if !r.force {
		if err := checkOldClusterStopped(ctx, c, head.ClusterID, head.Members); err != nil {
			return err
		}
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
			Node       string         `json:"node_id"`
			ClusterID  string         `json:"cluster_id"`
			Generation uint64         `json:"generation"`
			Choice     recoveryChoice `json:"choice"`
			Holds      []expectedHold `json:"holds"` // with the choice safety
		}{node, head.ClusterID, r.generation, r.choice, r.holds})
	}
	if head.Standalone {
		return a.print("restored. Start node %s now, with --standalone\n%s", node, r.outcomeText())
	}
	return a.print("restored. Start node %s now; the others join it with empty data directories\n%s", node, r.outcomeText())
}
