package cli

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/policy"
)

func newAuditCommand(a *cli) *cobra.Command {
	var req tkcoordv1.GetAuditRequest
	var since string
	var follow bool
	cmd := &cobra.Command{
		Use:     "audit",
		GroupID: groupCluster,
		Short:   "Show who changed the cluster or its policies, or tried to",
		Long: `Show the audit records of a cluster, oldest first. Each record says who
requested a change and from where, what it changed, and whether it succeeded.

A cluster keeps a limited number of records; see tkcoord init --audit-records.
Changes to keys, denied requests and all other actions each have their own
limit, so an old record of one kind can outlast newer records of another.
Each node also writes every record to its log, with the message "audit".

With --follow, the command prints new records until it is interrupted. It
neither skips nor repeats records when nodes fail. With --follow and
--output json, it writes one record per line.`,
		Example: `  tkcoord audit
  tkcoord audit --action policy --since 24h
  tkcoord audit --caller ann --follow --output json`,
		Args:              wantArgs(0, 0, ""),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, _ []string) error {
			var err error
			req.SinceMs, err = parseSince(since, time.Now())
			if err != nil {
				return usageError{err}
			}
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			return a.audit(cmd.Context(), c, &req, follow)
		},
	}
	f := cmd.Flags()
	f.StringVar(&req.Action, "action", "",
		"only operations whose `name` has this prefix, such as policy or \"member remove\", "+
			"or whose target is this, such as a node or \"POLICY KEY\"")
	f.StringVar(&req.Caller, "caller", "", "only records of the caller with this `name`")
	f.StringVar(&since, "since", "", "only records since this `time`: 2006-01-02T15:04:05Z, or how long ago, such as 24h")
	f.BoolVar(&follow, "follow", false, "keep printing new records until interrupted")
	return cmd
}

// parseSince parses the value of --since, which is an RFC 3339 time or a duration before now, and
// returns Unix ms. It returns 0 for the empty string.
func parseSince(s string, now time.Time) (int64, error) {
	if s == "" {
		return 0, nil
	}
	if ago, err := time.ParseDuration(s); err == nil && ago >= 0 {
		return max(0, now.Add(-ago).UnixMilli()), nil
	}
	at, err := time.Parse(time.RFC3339, s)
	if err != nil {
		return 0, fmt.Errorf("--since: got %q, want a time such as 2006-01-02T15:04:05Z, or how long ago, such as 24h", s)
	}
	return max(0, at.UnixMilli()), nil
}

// An auditReport is the JSON output of tkcoord audit.
type auditReport struct {
	Records []auditRecord `json:"records"`
	// Dropped is the number of older records that the cluster no longer keeps.
	Dropped uint64 `json:"dropped"`
	// DroppedDenied is the same count for the records of denied requests.
	DroppedDenied uint64 `json:"dropped_denied"`
}

type auditRecord struct {
	Number         uint64          `json:"number"`
	At             string          `json:"at"` // on the cluster clock
	Caller         string          `json:"caller"`
	Role           string          `json:"role"`
	Auth           string          `json:"auth"`
	From           string          `json:"from"`
	Node           string          `json:"node"`
	Wall           string          `json:"wall"` // on the wall clock of Node
	Action         string          `json:"action"`
	Target         string          `json:"target"`
	Before         string          `json:"before"`
	After          string          `json:"after"`
	Message        string          `json:"message,omitempty"`
	Outcome        string          `json:"outcome"`
	Reason         string          `json:"reason"`
	Denied         bool            `json:"denied"`
	Skipped        uint64          `json:"skipped"`
	BeginNumber    uint64          `json:"begin_number"`
	Changes        []policy.Change `json:"changes"`
	OmittedChanges int64           `json:"omitted_changes"`
	// KeyChanges lists the changes of a batch of keys.
	KeyChanges []auditedKeyChange `json:"key_changes,omitempty"`

	atMs int64 // At, in Unix ms
}

// audit prints all records that match req, fetching them page by page. If follow is set, it then
// continues with new records.
func (a *cli) audit(ctx context.Context, c *client, req *tkcoordv1.GetAuditRequest, follow bool) error {
	report := auditReport{Records: []auditRecord{}}
	cluster := ""
	for {
		res, err := getAudit(ctx, c, req)
		if err != nil {
			return err
		}
		if cluster == "" {
			report.Dropped, report.DroppedDenied, cluster = res.Dropped, res.DroppedDenied, res.ClusterId
		}
		for _, w := range res.Records {
			r, err := auditRecordFromProto(w)
			if err != nil {
				return err
			}
			if a.opts.output == formatJSON && !follow {
				report.Records = append(report.Records, r)
			} else if err := a.showAudit(&r); err != nil {
				return err
			}
		}
		req.After = res.NextAfter
		if req.After >= res.Last {
			break
		}
	}
	if a.opts.output == formatJSON && !follow {
		return writeJSON(a.stdout, report)
	}
	if report.Dropped+report.DroppedDenied > 0 {
		// NB: the notice goes to stderr, because a program may be parsing the records on stdout.
		fmt.Fprintf(a.stderr, "the cluster has dropped older records: %d, and %d of denied requests; the logs of its nodes have them\n",
			report.Dropped, report.DroppedDenied)
	}
	if !follow {
		return nil
	}
	return a.followAudit(ctx, c, req, cluster)
}

func getAudit(ctx context.Context, c *client, req *tkcoordv1.GetAuditRequest) (*tkcoordv1.GetAuditResponse, error) {
	return callCluster(ctx, c, retrySafe, func(ctx context.Context, conn grpc.ClientConnInterface) (*tkcoordv1.GetAuditResponse, error) {
		return tkcoordv1.NewAdminClient(conn).GetAudit(ctx, req)
	})
}

// followAudit prints new records until ctx is done. Any node can serve the requests: a node that
// lags waits until it has the records after the last one that was printed.
func (a *cli) followAudit(ctx context.Context, c *client, req *tkcoordv1.GetAuditRequest, cluster string) error {
	req.WaitMs = max(1, c.timeout.Milliseconds()/2)
	warned := false
	for ctx.Err() == nil {
		res, err := getAudit(ctx, c, req)
		switch {
		case ctx.Err() != nil:
			return nil
		case err != nil && !isTransient(err):
			return err
		case err != nil:
			if !warned {
				fmt.Fprintf(a.stderr, "the cluster is unavailable, retrying: %s\n", oneLine(err.Error()))
			}
			warned = true
			select {
			case <-ctx.Done():
			case <-time.After(time.Second):
			}
			continue
		case res.ClusterId != "" && res.ClusterId != cluster:
			return fmt.Errorf("the cluster ID changed to %s; it was %s", res.ClusterId, cluster)
		}
		warned = false
		if res.Missed > 0 {
			fmt.Fprintf(a.stderr, "%s dropped before they could be shown: the logs of the nodes have them\n",
				pluralize(res.Missed, "record"))
		}
		for _, w := range res.Records {
			r, err := auditRecordFromProto(w)
			if err != nil {
				return err
			}
			if err := a.showAudit(&r); err != nil {
				return err
			}
		}
		req.After = max(req.After, res.NextAfter)
	}
	return nil
}

// isTransient reports whether a call that failed with err may succeed if it is retried.
func isTransient(err error) bool {
	_, unavailable := errors.AsType[*unavailableError](err)
	code := status.Code(err)
	return unavailable || errors.Is(err, context.DeadlineExceeded) || code == codes.Unavailable || code == codes.DeadlineExceeded
}

func auditRecordFromProto(w *tkcoordv1.AuditRecord) (auditRecord, error) {
	r := auditRecord{
		Number: w.Number, At: formatMillis(w.AtMs), Caller: w.Caller, Role: w.Role, Auth: w.Auth, From: w.From, Node: w.Node,
		Wall:   formatMillis(w.WallMs),
		Action: w.Action, Target: w.Target, Before: w.Before, After: w.After, Outcome: w.Outcome, Reason: w.Reason,
		Denied: w.Denied, Skipped: w.Skipped, BeginNumber: w.BeginNumber, Message: w.Message, OmittedChanges: w.OmittedChanges,
		atMs: w.AtMs,
	}
	for _, c := range w.KeyChanges {
		r.KeyChanges = append(r.KeyChanges, auditedKeyChange{c.Policy, c.Key, c.After})
	}
	var err error
	r.Changes, err = changesFromProto(w.Changes)
	if err != nil {
		return r, fmt.Errorf("audit record %d: %w", w.Number, err)
	}
	return r, nil
}

type auditedKeyChange struct {
	Policy string `json:"policy"`
	Key    string `json:"key"`
	After  string `json:"after"`
}

// maxKeyChangeRows bounds the changes of a batch that are printed as text.
const maxKeyChangeRows = 10

// showAudit prints one record: the operation, its caller, and the changes that it made.
func (a *cli) showAudit(r *auditRecord) error {
	if a.opts.output == formatJSON {
		line, err := json.Marshal(r)
		if err != nil {
			return fmt.Errorf("audit record %d: %w", r.Number, err)
		}
		return a.print("%s\n", line)
	}
	var b strings.Builder
	what := strings.TrimSpace(r.Action + " " + r.Target)
	switch {
	case r.Before != "" && r.After != "":
		what += fmt.Sprintf(" (%s -> %s)", r.Before, r.After)
	case r.Before+r.After != "":
		what += fmt.Sprintf(" (%s)", r.Before+r.After)
	}
	b.WriteString(wrapText("", fmt.Sprintf("%d  %s  %s  %s", r.Number, formatSeconds(r.atMs), r.Outcome, what)))
	by := "by " + callerText(r.Caller, r.Role)
	if r.From != "" {
		by += " from " + r.From
	}
	if r.Node != "" { // a recovery runs offline and has no node
		by += " at " + r.Node
	}
	if r.BeginNumber > 0 {
		by += fmt.Sprintf(", see %d", r.BeginNumber)
	}
	if r.Reason != "" {
		by += ": " + r.Reason
	}
	b.WriteString(wrapText("    ", by))
	if r.Message != "" {
		b.WriteString(wrapText("    ", "message: "+r.Message))
	}
	if r.Skipped > 0 {
		fmt.Fprintf(&b, "    %d denied requests before this one have no record\n", r.Skipped)
	}
	for _, c := range r.Changes {
		b.WriteString(changeText("    ", c))
	}
	if r.OmittedChanges > 0 {
		fmt.Fprintf(&b, "    and %d more policies\n", r.OmittedChanges)
	}
	for _, c := range r.KeyChanges[:min(len(r.KeyChanges), maxKeyChangeRows)] {
		b.WriteString(wrapText("    ", oneLine(c.Policy+" "+c.Key+" "+c.After)))
	}
	if more := len(r.KeyChanges) - maxKeyChangeRows; more > 0 {
		fmt.Fprintf(&b, "    and %s, which -o json lists\n", pluralize(more, "other change"))
	}
	return a.print("%s", b.String())
}

// callerText formats a caller's name and role.
func callerText(name, role string) string {
	who := cmp.Or(name, "anonymous")
	if role != "" {
		who += " (" + role + ")"
	}
	return who
}
