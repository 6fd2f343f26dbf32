package cli

import (
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server/backup"
	"github.com/tkcoord/tkcoord/transport"
)

func newSnapshotInspectCommand(a *cli) *cobra.Command {
	return &cobra.Command{
		Use:   "inspect FILE|DIRECTORY",
		Short: "Check a snapshot and show what is in it",
		Long: `Check a snapshot and show what is in it. It needs no cluster.

The whole file is read. The exit code is 1 if it is damaged. For a directory,
the command rebuilds the state that 'tkcoord snapshot restore' would restore. It
then only warns of a damaged snapshot if it can use an older one.`,
		Example: "  tkcoord snapshot inspect backup.snap",
		Args:    wantArgs(1, 1, "one FILE or DIRECTORY"),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := a.opts.resolve(cmd); err != nil {
				return err
			}
			state, err := a.loadBackup(cmd.Context(), args[0], backup.Until{})
			if err != nil {
				return err
			}
			r := state.report()
			if a.opts.output == formatJSON {
				return writeJSON(a.stdout, r)
			}
			return r.table(time.Now()).write(a.stdout)
		},
	}
}

// A snapshotReport describes a snapshot file in JSON output.
type snapshotReport struct {
	File string `json:"file"`
	Size int64  `json:"bytes"`
	transport.BackupHeader
	// Checksum is always "right", because a damaged snapshot causes an error instead of a report.
	Checksum string   `json:"checksum"`
	Policies []string `json:"policies,omitempty"`
	Budgets  int      `json:"budgets,omitempty"`
	Edges    int      `json:"edges,omitempty"`
	// Log is nil unless archived entries were applied to the snapshot. Policies, Budgets and Edges then include their effects.
	Log *logReport `json:"log,omitempty"`
}

// A logReport describes the archived entries that were applied to a snapshot.
type logReport struct {
	Entries int64 `json:"entries"`
	// LastIndex is the last entry in the state, and LastMs is the cluster clock after it.
	LastIndex uint64 `json:"last_index"`
	LastMs    int64  `json:"last_ms"`
	// NewestIndex is the last entry in the directory. The entries after LastIndex are discarded, and have DiscardedTopUps.
	NewestIndex     uint64 `json:"newest_index"`
	DiscardedTopUps int64  `json:"discarded_topups"`
	// hasLimit is true if --until was given.
	hasLimit bool
}

func (r *logReport) addRows(t *table, now time.Time) {
	t.row("log", fmt.Sprintf("up to entry %d, which adds %d to the snapshot", r.LastIndex, r.Entries))
	t.row("state of", formatMillis(r.LastMs)+", "+describeAge(now.Sub(time.UnixMilli(r.LastMs))))
	if r.NewestIndex > r.LastIndex {
		t.row("discarded", fmt.Sprintf("entries up to %d, with at least %s", r.NewestIndex, pluralize(r.DiscardedTopUps, "top-up")))
	} else if r.hasLimit {
		t.row("discarded", "nothing, because no entry is later than --until")
	}
}

// describeAge says how long ago something was, which a wrong clock can make negative.
func describeAge(age time.Duration) string {
	if age < -time.Second {
		return fmt.Sprintf("%v ahead of this machine's clock", -age.Round(time.Second))
	}
	return fmt.Sprintf("%v ago", max(0, age).Round(time.Second))
}

func newSnapshotReport(path string, h transport.BackupHeader, size int64) *snapshotReport {
	return &snapshotReport{File: path, Size: size, BackupHeader: h, Checksum: "right"}
}

// addContents adds the policy names and the numbers of budgets and edges in m to the report.
func (r *snapshotReport) addContents(m *fsm.Machine) {
	_, all := m.Policies()
	for _, p := range all {
		r.Policies = append(r.Policies, p.Name)
	}
	r.Budgets, r.Edges = m.Sizes()
}

func (r *snapshotReport) table(now time.Time) *table {
	t := &table{minWidth: labelWidth}
	t.row("cluster", fmt.Sprintf("%s (%s), generation %s", r.Cluster, r.ClusterID, generationText(r.Generation)))
	age := describeAge(now.Sub(time.UnixMilli(int64(r.Wall))))
	t.row("saved", fmt.Sprintf("%s by node %s, %s", formatSeconds(int64(r.Wall)), r.Node, age))
	t.row("clock", formatMillis(int64(r.Clock)))
	t.row("entry", r.Index)
	if r.Log != nil {
		r.Log.addRows(t, now)
	}
	t.row("format", fmt.Sprint("cluster version ", r.ClusterVersion))
	t.row("members", memberNames(r.Members))
	t.row("contains", fmt.Sprintf("%d budgets, %d edges", r.Budgets, r.Edges))
	t.row("policies", strings.Join(r.Policies, ", "))
	t.row("checksum", r.Checksum)
	return t
}

// generationText formats a generation number. The first generation is 1, and each later one is the
// time of its recovery in Unix ms.
func generationText(g uint64) string {
	if g < 1_000_000_000_000 {
		return fmt.Sprint(g)
	}
	return fmt.Sprintf("%d (recovered %s)", g, formatSeconds(int64(g)))
}

// memberNames returns the node names of the members, with non-voters marked.
func memberNames(all []transport.BackupMember) string {
	var names []string
	for _, m := range all {
		name, _, _ := strings.Cut(m.ServerID, "/")
		if !m.Voter {
			name += " (no vote)"
		}
		names = append(names, name)
	}
	return strings.Join(names, ", ")
}
