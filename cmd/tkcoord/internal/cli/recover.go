package cli

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"strings"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/transport"
	"github.com/tkcoord/tkcoord/transport/store"
)

// recoverOptions are the flags of tkcoord operator recover that tkcoord snapshot restore lacks.
type recoverOptions struct {
	dryRun     bool
	stopBefore uint64 // 0 if no entry is discarded
	replaces   uint64 // the generation that the operator wants to replace; 0 if it was not given
}

func newRecoverCommand(a *cli) *cobra.Command {
	var r recoveryRun
	var o recoverOptions
	cmd := &cobra.Command{
		Use:   "recover",
		Short: "Rebuild a cluster from one node after losing the majority",
		Long: `Rebuild a cluster from a surviving node after the majority is permanently lost.
Run the command on that node's machine while the node is stopped. If several
nodes survive, choose the one with the newest log. --dry-run shows a node's log
position and its generation, and changes nothing.

--replaces-generation must name that generation. A recovery starts a new one, so
the same command fails if a script or a deployment tool runs it again. --force
does not override this check.

The node becomes a single-node cluster with the ID and all policies of the old
cluster. Start it, and then start the other nodes with empty data directories.
Nodes that keep their old data directories are rejected.

` + choiceHelp + `

If a log entry halts every node, stop all nodes and pass the entry's index,
which the halting node logs, to --stop-before. That entry and all later ones are
discarded, and limits are protected as after any other recovery. This also works
for a damaged entry.

The command refuses to run if the node is running, if other nodes have a leader
or could form a majority with it, or if another node has a newer log. It queries
the members that this node knew, and any nodes given with --addr. If the nodes
use TLS, give it a certificate with --tls-cert, --tls-key and --tls-ca.`,
		Example: `  tkcoord operator recover --data tkcoord-data --dry-run
  tkcoord operator recover --data tkcoord-data --replaces-generation 1
  tkcoord operator recover --replaces-generation 1 --choose service --yes
  tkcoord operator recover --replaces-generation 1 --stop-before 48213`,
		Args:              wantArgs(0, 0, ""),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if cmd.Flags().Changed("stop-before") && o.stopBefore == 0 {
				return usagef("--stop-before: got 0, want the index of a log entry")
			}
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			if !cmd.Flags().Changed("addr") {
				c.addrs = nil // the default address is this node, which is stopped
			}
			r.resolveDataDir(cmd)
			return a.recover(cmd.Context(), c, &r, o)
		},
	}
	r.register(cmd.Flags())
	cmd.Flags().BoolVar(&o.dryRun, "dry-run", false, "show the node's state and a preview, and change nothing")
	cmd.Flags().Uint64Var(&o.replaces, "replaces-generation", 0, "the node's current `generation`, which --dry-run shows; required")
	cmd.Flags().Uint64Var(&o.stopBefore, "stop-before", 0, "discard the log entry with this `index` and all later ones")
	registerYes(cmd, &r.yes)
	return cmd
}

// resolveDataDir takes the data directory from TKCOORD_DATA, as tkcoord serve does, unless --data
// was given.
func (r *recoveryRun) resolveDataDir(cmd *cobra.Command) {
	if v := os.Getenv(envName("data")); v != "" && !cmd.Flags().Changed("data") {
		r.data = v
	}
}

func (a *cli) recover(ctx context.Context, c *client, r *recoveryRun, opts recoverOptions) (err error) {
	offline, err := transport.OpenOfflineStore(r.data, opts.stopBefore, slog.New(slog.DiscardHandler))
	if err != nil {
		return explainRecoveryError(err)
	}
	defer func() { err = errors.Join(err, offline.Close()) }()
	generation := offline.Machine.Generation()
	if err := opts.checkGeneration(offline.Node, generation); err != nil {
		return err
	}
	if err := r.apply(offline.Machine, offline.LastIndex, "recover", offline.Node); err != nil {
		return explainRecoveryError(fmt.Errorf("%s: %w", r.data, err))
	}
	others := surveyPeers(ctx, c, offline)
	objections := recoveryObjections(offline, generation, others)
	// --force skips the replay, which would hang if applying the entry never returns.
	if opts.stopBefore > 0 && (opts.dryRun || !r.force) {
		if o := objectionToStopping(offline); o != "" {
			objections = append(objections, o)
		}
	}
	if a.opts.output != formatJSON {
		if err := a.showRecovery(offline, r, generation, others); err != nil {
			return err
		}
	}
	switch {
	case opts.dryRun:
		if a.opts.output == formatJSON {
			return writeJSON(a.stdout, newRecoverReport(offline, r, generation, objections, false))
		}
		for _, o := range objections {
			if err := a.print("it would be refused: %s\n", o); err != nil {
				return err
			}
		}
		if len(objections) > 0 {
			return a.print("when that is resolved, replace --dry-run with --replaces-generation %d\n", generation)
		}
		return a.print("to recover from this node, replace --dry-run with --replaces-generation %d\n", generation)
	case len(objections) > 0 && !r.force:
		return hint(errors.New(strings.Join(objections, "; ")),
			"nothing was changed. --force proceeds anyway, but two clusters may then grant the same budgets, "+
				"and any entries that this node lacks are lost")
	}
	if err := r.checkClock(); err != nil {
		return err
	}
	for _, o := range objections {
		fmt.Fprintf(a.stderr, "overridden by --force: %s\n", o)
	}
	if err := a.confirmRecovery(ctx, r,
		fmt.Sprintf("Make node %s a single-node cluster? The old cluster must be permanently lost.", offline.Node)); err != nil {
		return err
	}
	if err := offline.Recover(); err != nil {
		return explainStartError(err)
	}
	if a.opts.output == formatJSON {
		return writeJSON(a.stdout, newRecoverReport(offline, r, generation, objections, true))
	}
	return a.print("recovered. Start node %s now; the others join it with empty data directories\n%s", offline.Node, r.outcomeText())
}

// checkGeneration returns an error unless the options name the generation that node has, which
// keeps a stored command from recovering a cluster twice. A dry run need not name a generation.
func (o recoverOptions) checkGeneration(node string, generation uint64) error {
	switch {
	case generation == 0: // The node has no cluster, which the recovery itself reports.
	case o.replaces == 0 && !o.dryRun:
		return usagef("nothing was changed, because a recovery must name the generation that it replaces: "+
			"preview it with --dry-run, and then add --replaces-generation %d", generation)
	case o.replaces > generation:
		return hint(fmt.Errorf("node %s has generation %s, and has never had generation %d", node, generationText(generation), o.replaces),
			"nothing was changed. Check the number, or recover a node that has that generation")
	case o.replaces != 0 && o.replaces < generation:
		return hint(fmt.Errorf("generation %d has already been replaced: node %s has generation %s",
			o.replaces, node, generationText(generation)),
			"nothing was changed. Start the node; only if the cluster was lost again, begin anew with --dry-run")
	}
	return nil
}

// explainRecoveryError adds advice to an error from opening a data directory for recovery.
func explainRecoveryError(err error) error {
	if index, ok := haltingEntry(err); ok {
		return hint(err, "--stop-before %d discards this entry and all later ones", index)
	}
	switch {
	case errors.Is(err, transport.ErrCannotStop):
		return hint(err, "check the index, and run this on a node that halted at the entry")
	case errors.Is(err, transport.ErrNoCluster), errors.Is(err, store.ErrIncomplete):
		return hint(err, "run this on a node that has kept its disk; if none has, see tkcoord snapshot restore")
	case errors.Is(err, transport.ErrNoNode):
		return hint(err, "--data must be the data directory of tkcoord serve")
	case errors.Is(err, transport.ErrNodeRunning):
		return hint(err, "check with tkcoord status that the cluster is really lost, then stop the node")
	}
	return explainStartError(err)
}

func (a *cli) showRecovery(offline *transport.OfflineStore, r *recoveryRun, generation uint64, others []peerState) error {
	t := &table{minWidth: labelWidth}
	t.row("this node", offline.Server)
	t.row("cluster", fmt.Sprintf("%s, generation %s", offline.Machine.ClusterID(), generationText(generation)))
	t.row("log", fmt.Sprintf("entry %d of term %d", offline.LastIndex, offline.LastTerm))
	if offline.StopBefore > 0 {
		t.row("discarded", fmt.Sprintf("entries %d to %d", offline.StopBefore, offline.LastIndex))
	}
	t.row("clock", r.clockText())
	t.row("members", memberNames(offline.Members))
	for _, o := range others {
		t.row("node "+o.name, o)
	}
	if err := t.write(a.stdout); err != nil {
		return err
	}
	if err := a.print("\n"); err != nil {
		return err
	}
	if err := r.writeCosts(a.stdout); err != nil {
		return err
	}
	return a.print("%s\n", r.regionsText())
}

// A recoverReport is the JSON output of tkcoord operator recover.
type recoverReport struct {
	Node       string         `json:"server_id"`
	ClusterID  string         `json:"cluster_id"`
	Generation uint64         `json:"generation"` // after the recovery
	Replaces   uint64         `json:"replaces_generation"`
	LastIndex  uint64         `json:"last_index"`
	LastTerm   uint64         `json:"last_term"`
	StopBefore uint64         `json:"stop_before,omitempty"` // the first entry that is discarded
	ClockMs    int64          `json:"clock_ms"`              // the cluster clock before the recovery
	WallMs     int64          `json:"wall_ms"`
	Objections []string       `json:"objections"`
	Done       bool           `json:"recovered"`
	Choice     recoveryChoice `json:"choice"` // empty in a dry run without --choose
	Holds      []expectedHold `json:"holds"`  // with the choice safety
}

func newRecoverReport(offline *transport.OfflineStore, r *recoveryRun, replaces uint64, objections []string, done bool) recoverReport {
	return recoverReport{
		Node: offline.Server, ClusterID: offline.Machine.ClusterID(), Generation: r.generation, LastIndex: offline.LastIndex,
		LastTerm: offline.LastTerm, Replaces: replaces,
		ClockMs: int64(r.clockBefore), WallMs: int64(r.wall), Objections: append([]string{}, objections...), Done: done,
		Choice: r.choice, Holds: r.holds,
		StopBefore: offline.StopBefore,
	}
}
