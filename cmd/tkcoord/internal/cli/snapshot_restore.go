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
	"github.com/tkcoord/tkcoord/server/backup"
	"github.com/tkcoord/tkcoord/transport"
)

func newSnapshotRestoreCommand(a *cli) *cobra.Command {
	var r recoveryRun
	var node, until string
	cmd := &cobra.Command{
		Use:   "restore FILE|DIRECTORY",
		Short: "Rebuild a cluster from its backups after losing all nodes",
		Long: `Rebuild a cluster from its backups after all nodes are permanently lost. For a
directory, the command applies the archived log to the newest snapshot that it
can read. The directory of a node's --backup-dir lacks only the last second.

--until restores an earlier moment, and so undoes a wrong change. It discards
all later changes too, including payments, and says how many top-ups those are.

` + notRestoredHelp + `

The command writes the data directory of the first node, which must be stopped
and must never have been in a cluster. Start that node, and the other nodes join
it with empty data directories. The new cluster has the ID of the old one.

The command refuses to run while nodes of the old cluster do. To tell them from
nodes that run with empty data directories, it queries them: if they use TLS,
give it a certificate with --tls-cert, --tls-key and --tls-ca.

` + choiceHelp + `

For the --backup-dir of a standalone node, the default is service, unless
--until is given.

If any node survives, use 'tkcoord operator recover' instead, because the node
has newer data than the snapshot.`,
		Example: `  tkcoord snapshot restore backups --data tkcoord-data
  tkcoord snapshot restore backups --until 2027-01-31T14:05:00Z
  tkcoord snapshot restore backup.snap --data tkcoord-data --node-id a`,
		Args: wantArgs(1, 1, "one FILE or DIRECTORY"),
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
			if cmd.Flags().Changed("until") && until == "" { // A script's variable is not set.
				return usagef("--until: got an empty value, want a time, an age or an index")
			}
			moment, err := parseUntil(until, time.Now())
			if err != nil {
				return err
			}
			if err := checkVacant(r.data); err != nil {
				return err
			}
			state, err := a.loadBackup(cmd.Context(), args[0], moment)
			if err != nil {
				return err
			}
			if !cmd.Flags().Changed("node-id") {
				node = defaultRestoredName(&state.Snapshot.Header)
			}
			if !isValidName(node) {
				return usagef("--node-id: got %q, want 1 to 63 lower-case letters, digits and inner hyphens", node)
			}
			return a.restore(cmd.Context(), c, state, node, &r)
		},
	}
	r.register(cmd.Flags())
	cmd.Flags().StringVar(&until, "until", "", "`moment` to restore: a time in RFC 3339, how long ago, or the index of the last log entry")
	cmd.Flags().StringVar(&node, "node-id", defaultServeOptions().nodeID,
		"`name` of the node, the same as for tkcoord serve; a standalone node keeps its name")
	cmd.Flags().BoolVar(&r.drill, "drill", false, "test the backup: the copy gets a new cluster ID, so that it cannot affect production")
	registerYes(cmd, &r.yes)
	return cmd
}

// notRestoredHelp lists what every recovery drops.
const notRestoredHelp = `A restore brings back counts, balances, plans, billing periods, key records and
policies, but not these:
  - Open reservations stay charged with their estimates, and cannot be settled.
  - Stored responses are gone, so a request that is retried across the restore
    counts twice. Top-ups, and refunds with a reference, still count once.
  - The blocks of blockFor end, and so do permits and locks.`

func defaultRestoredName(h *transport.BackupHeader) string {
	name := defaultServeOptions().nodeID
	if h.Standalone {
		name = h.Node
	}
	return cmp.Or(os.Getenv(envName("node-id")), name)
}

// checkVacant returns an error with advice unless a node can be restored into a data directory.
func checkVacant(dir string) error {
	err := transport.CheckVacant(dir)
	switch {
	case errors.Is(err, transport.ErrInUse):
		return hint(err, "if a node is left, see tkcoord operator recover; if not, clear the directory")
	case errors.Is(err, transport.ErrNodeRunning):
		return hint(err, "stop it first")
	}
	return err
}

func (a *cli) restore(ctx context.Context, c *client, state *backupState, node string, r *recoveryRun) error {
	head, m, report := state.Snapshot.Header, state.Machine, state.report()
	// A hold would cost far more than the second that is lost.
	servesByDefault := r.choice == "" && head.Standalone && state.isContinuous() && state.until == backup.Until{}
	if servesByDefault {
		r.choice = chooseService
	}
	if r.drill { // The copy is another cluster, so the original may be running.
		transport.PrepareDrill(m)
		head.ClusterID, report.ClusterID, r.force, r.yes = m.ClusterID(), m.ClusterID(), true, true
		r.choice = cmp.Or(r.choice, chooseService)
	}
	// The new generation and its indexes must follow all files in the directory, including the discarded ones.
	r.latestGeneration = state.Newest.Generation
	if err := r.apply(m, state.Newest.Index, transport.AuditRestore, node); err != nil {
		return fmt.Errorf("%s: %w", state.Snapshot.Path, err)
	}
	if a.opts.output != formatJSON {
		if err := a.showRestore(report, r, servesByDefault); err != nil {
			return err
		}
	}
	if err := r.checkClock(); err != nil {
		return err
	}
	if !r.force {
		if err := checkOldClusterStopped(ctx, c, head.ClusterID, head.Members); err != nil {
			return err
		}
	}
	if err := a.confirmRecovery(ctx, r,
		fmt.Sprintf("Restore this state as node %s in %s? The old cluster must be permanently lost.", node, r.data)); err != nil {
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
			Log        *logReport     `json:"log,omitempty"`
		}{node, head.ClusterID, r.generation, r.choice, r.holds, report.Log})
	}
	if head.Standalone {
		return a.print("restored. Start node %s now, with --standalone\n%s", node, r.outcomeText())
	}
	return a.print("restored. Start node %s now; the others join it with empty data directories\n%s", node, r.outcomeText())
}

// showRestore prints what a restore is about to do.
func (a *cli) showRestore(report *snapshotReport, r *recoveryRun, servesByDefault bool) error {
	t := report.table(time.Now())
	t.row("clock then", r.clockText())
	err := errors.Join(t.write(a.stdout), a.print("\n%s\n\n", notRestoredHelp))
	if servesByDefault {
		err = errors.Join(err, a.print("%s", wrapText("", "All policies serve at once, so keys can use again what they have used after "+
			"the restored state. --choose safety would put the policies on hold instead.")))
	} else {
		err = errors.Join(err, r.writeCosts(a.stdout))
	}
	return errors.Join(err, a.print("%s\n", r.regionsText()))
}
