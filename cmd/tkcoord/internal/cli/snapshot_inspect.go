package cli

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport"
)

func newSnapshotInspectCommand(a *cli) *cobra.Command {
	return &cobra.Command{
		Use:   "inspect FILE|DIRECTORY",
		Short: "Check a snapshot and show what is in it",
		Long: `Check a snapshot and show what is in it. It needs no cluster.

The whole file is read. The exit code is 1 if it is damaged. A directory stands
for the newest snapshot in it.`,
		Example: "  tkcoord snapshot inspect backup.snap",
		Args:    wantArgs(1, 1, "one FILE or DIRECTORY"),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := a.opts.resolve(cmd); err != nil {
				return err
			}
			path, err := chooseSnapshot(args[0])
			if err != nil {
				return err
			}
			head, m, size, err := readSnapshot(path)
			if err != nil {
				return err
			}
			r := newSnapshotReport(path, head, size)
			r.addContents(m)
			if a.opts.output == formatJSON {
				return writeJSON(a.stdout, r)
			}
			return r.table(time.Now()).write(a.stdout)
		},
	}
}

// readSnapshot reads and verifies a file that tkcoord snapshot save wrote. It returns the header,
// the restored state and the size in bytes.
func readSnapshot(path string) (transport.BackupHeader, *fsm.Machine, int64, error) {
	f, err := os.Open(path)
	if err != nil {
		return transport.BackupHeader{}, nil, 0, err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return transport.BackupHeader{}, nil, 0, err
	}
	head, m, err := transport.ReadBackup(f)
	if errors.Is(err, transport.ErrBackup) {
		err = hint(fmt.Errorf("%s: %w", path, err), "use an older snapshot")
	}
	return head, m, info.Size(), err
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
	t.row("saved", fmt.Sprintf("%s by node %s, %v ago",
		formatSeconds(int64(r.Wall)), r.Node, now.Sub(time.UnixMilli(int64(r.Wall))).Round(time.Second)))
	t.row("clock", formatMillis(int64(r.Clock)))
	t.row("entry", r.Index)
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
