package cli

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/policy"
)

func newPolicyHistoryCommand(a *cli) *cobra.Command {
	var maxResults int
	cmd := &cobra.Command{
		Use:   "history [NAME]",
		Short: "List the versions of the policies, with who changed what",
		Long: `List the versions of the policies, newest first: when each was made, by whom and
why, and what it changed. With NAME, list only the changes of that policy.

All policies of a cluster share one version number, which each change raises.
The cluster keeps the last 1,000 versions, or fewer if they exceed 64 MiB or
1 % of the maximum state size. A region has version numbers of its own, and
marks the changes of the root.`,
		Example: `  tkcoord policy history
  tkcoord policy history api
  tkcoord policy history --max-results 1000 -o json`,
		Args:              wantArgs(0, 1, "at most one NAME"),
		ValidArgsFunction: a.completePolicies(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if maxResults < 1 || maxResults > fsm.MaxHistoryVersions {
				return usagef("--max-results: got %d, want 1 to %d", maxResults, fsm.MaxHistoryVersions)
			}
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			name := strings.Join(args, "")
			report, err := fetchHistory(cmd.Context(), c, name, maxResults)
			if err != nil {
				return err
			}
			if a.opts.output == formatJSON {
				return writeJSON(a.stdout, report)
			}
			return a.print("%s", report.text(name != ""))
		},
	}
	cmd.Flags().IntVarP(&maxResults, "max-results", "n", 20, "`number` of versions to show; at most 1000")
	return cmd
}

// A historyReport is the JSON output of tkcoord policy history.
type historyReport struct {
	CurrentVersion uint64 `json:"current_version"`
	// OldestVersion is the oldest version that can be read and rolled back to.
	OldestVersion uint64         `json:"oldest_version"`
	Versions      []historyEntry `json:"versions"` // newest first
	// More is true if --max-results has left out older versions.
	More bool `json:"more"`
}

// A historyEntry has the fields of a tkcoordv1.PolicyVersion.
type historyEntry struct {
	Version         uint64          `json:"version"`
	PreviousVersion uint64          `json:"previous_version"`
	At              string          `json:"at"` // on the cluster clock
	Caller          string          `json:"caller"`
	Role            string          `json:"role"`
	Action          string          `json:"action"`
	Target          string          `json:"target"`
	Message         string          `json:"message"`
	AuditNumber     uint64          `json:"audit_number"`
	Inherited       bool            `json:"inherited"`
	Added           int64           `json:"added"`
	Updated         int64           `json:"updated"`
	Deleted         int64           `json:"deleted"`
	Changes         []policy.Change `json:"changes"`
	OmittedChanges  int64           `json:"omitted_changes"`

	atMs int64 // At, in Unix ms
}

// fetchHistory returns the newest maxResults versions that changed the named policy, or any policy if name is empty.
func fetchHistory(ctx context.Context, c *client, name string, maxResults int) (*historyReport, error) {
	report := &historyReport{Versions: []historyEntry{}, More: true}
	req := &tkcoordv1.GetPolicyHistoryRequest{Name: name}
	for report.More && len(report.Versions) < maxResults {
		req.PageSize = int32(maxResults - len(report.Versions))
		res, err := callCluster(ctx, c, retrySafe,
			func(ctx context.Context, conn grpc.ClientConnInterface) (*tkcoordv1.GetPolicyHistoryResponse, error) {
				return tkcoordv1.NewAdminClient(conn).GetPolicyHistory(ctx, req)
			})
		if err != nil {
			return nil, err
		}
		for _, v := range res.Versions {
			changes, err := changesFromProto(v.Changes)
			if err != nil {
				return nil, fmt.Errorf("version %d: %w", v.Version, err)
			}
			report.Versions = append(report.Versions, historyEntry{
				Version: v.Version, PreviousVersion: v.PreviousVersion, At: formatMillis(v.AtMs), Caller: v.Caller, Role: v.Role,
				Action: v.Action, Target: v.Target, Message: v.Message, AuditNumber: v.AuditNumber, Inherited: v.Inherited,
				Added: v.Added, Updated: v.Updated, Deleted: v.Deleted, Changes: changes, OmittedChanges: v.OmittedChanges, atMs: v.AtMs,
			})
		}
		report.CurrentVersion, report.OldestVersion = res.CurrentVersion, res.OldestVersion
		report.More, req.BeforeVersion = res.NextBeforeVersion != 0, res.NextBeforeVersion
	}
	return report, nil
}

// changesFromProto converts past changes. It leaves out the notes, which describe future effects.
func changesFromProto(messages []*tkcoordv1.PolicyChange) ([]policy.Change, error) {
	all := []policy.Change{}
	for _, m := range messages {
		var sides [2][]policy.Policy
		for i, p := range []*tkcoordv1.Policy{m.Before, m.After} {
			if p == nil {
				continue
			}
			q, err := wire.PolicyFromProto(p)
			if err != nil {
				return nil, err
			}
			sides[i] = append(sides[i], q)
		}
		for _, c := range policy.Compare(sides[0], sides[1]) {
			if c.Kind == policy.Unchanged { // The policy was declared local, or has passed to the root.
				c.Kind = policy.Update
			}
			c.Notes = nil
			all = append(all, c)
		}
	}
	return all, nil
}

// text formats the report. Unless detailed is set, an added or deleted policy is shown without its fields.
func (r *historyReport) text(detailed bool) string {
	var b strings.Builder
	for i := range r.Versions {
		b.WriteString(r.Versions[i].text(detailed))
	}
	switch {
	case r.More:
		b.WriteString("there are older versions: --max-results shows more\n")
	case r.OldestVersion > 0:
		fmt.Fprintf(&b, "the history no longer has the changes up to version %d\n", r.OldestVersion)
	case len(r.Versions) == 0:
		b.WriteString("no policy has been applied yet\n")
	}
	return b.String()
}

func (v *historyEntry) text(detailed bool) string {
	var b strings.Builder
	what := strings.TrimSpace(v.Action + " " + v.Target)
	if v.Inherited {
		what = cmp.Or(what, "copied from the root")
	}
	b.WriteString(wrapText("", strings.TrimSpace(fmt.Sprintf("version %d  %s  %s", v.Version, formatSeconds(v.atMs), what))))
	if v.AuditNumber != 0 {
		by := "by " + callerText(v.Caller, v.Role)
		if v.Message != "" {
			by += ": " + v.Message
		}
		b.WriteString(wrapText("    ", by))
	}
	for _, c := range v.Changes {
		if c.Kind != policy.Update && !detailed {
			c.Fields = nil
		}
		b.WriteString(changeText("    ", c))
	}
	if v.OmittedChanges > 0 {
		fmt.Fprintf(&b, "    and %d more: in all, %d added, %d updated, %d deleted\n", v.OmittedChanges, v.Added, v.Updated, v.Deleted)
		fmt.Fprintf(&b, "    (tkcoord policy diff %d %d shows them all)\n", v.PreviousVersion, v.Version)
	}
	return b.String()
}
