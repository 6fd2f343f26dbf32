package cli

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/term"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/monitor"
)

// topOptions are the flags of tkcoord top.
type topOptions struct {
	secretFile string
	every      time.Duration
	once       bool
}

func newTopCommand(a *cli) *cobra.Command {
	o := topOptions{every: time.Second}
	cmd := &cobra.Command{
		Use:     "top",
		GroupID: groupPolicies,
		Short:   "Show what is admitted and denied, and the busiest keys",
		Long: `Show what a cluster has admitted and denied in the current minute, the busiest
and most denied keys, the concurrency limits, and the latest denials. The counts
include the decisions of edges. Requests that were refused because nobody could
decide them appear as "unavailable" or "overloaded", and not as denied.
Requests that only shadow mode has allowed count as allowed, and are listed
under WOULD BE DENIED. If a key is busy under a calendar period that is not
leased, the view says what a leasing block would gain and cost. Applications
whose calls were invalid or forbidden in the last 10 minutes are named at the
top, with what to change.

Any node can report for the whole cluster. Nodes that it could not reach are
listed at the top. The view is redrawn every second until Ctrl-C. It is printed
only once with --once, with -o json, or if the output is not a terminal.

The view contains the keys of requests. A node without a Monitor secret serves
it only to callers on its own machine and to callers whose role permits it. A
node with a secret serves it to callers that present the secret.`,
		Example: `  tkcoord top
  tkcoord top -o json | jq '.policies[] | {name, denied: .analytics.denied}'`,
		Args:              wantArgs(0, 0, ""),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE:              func(cmd *cobra.Command, _ []string) error { return a.top(cmd, &o) },
	}
	f := cmd.Flags()
	registerSecret(f, &o.secretFile, "monitor-secret", "secret")
	f.DurationVar(&o.every, "every", o.every, "how often to redraw the view, at least 200ms")
	f.BoolVar(&o.once, "once", false, "draw the view once")
	return cmd
}

func (a *cli) top(cmd *cobra.Command, o *topOptions) error {
	if o.every < 200*time.Millisecond {
		return usagef("--every: got %v, want at least 200ms", o.every)
	}
	c, err := a.connect(cmd)
	if err != nil {
		return err
	}
	defer c.Close()
	secret, err := loadClientSecret(o.secretFile, "monitor-secret")
	if err != nil {
		return err
	}
	raw, err := getActivity(cmd.Context(), c, secret)
	if err != nil {
		return err
	}
	if a.opts.output == formatJSON {
		return writeJSON(a.stdout, json.RawMessage(raw))
	}
	if o.once || !isTerminal(a.stdout) {
		v, err := newTopView(raw, unlimitedScreen)
		if err != nil {
			return err
		}
		return a.print("%s", v)
	}
	v, err := newTopView(raw, terminalSize(a.stdout))
	if err != nil {
		return err
	}
	if err := a.print(clearScreen); err != nil {
		return err
	}
	t := time.NewTicker(o.every)
	defer t.Stop()
	for {
		if err := a.print("%s", redraw(v)); err != nil {
			return err
		}
		select {
		case <-cmd.Context().Done():
			return nil
		case <-t.C:
		}
		raw, err = getActivity(cmd.Context(), c, secret)
		if err == nil {
			v, err = newTopView(raw, terminalSize(a.stdout))
		}
		if err != nil && cmd.Context().Err() == nil {
			// Keep the last view, and replace its first line with the error.
			_, rest, _ := strings.Cut(v, "\n")
			v = clip("! "+oneLine(err.Error())+"\n"+rest, terminalSize(a.stdout))
		}
	}
}

// getActivity returns a monitor.Snapshot in JSON from the first node that responds.
func getActivity(ctx context.Context, c *client, secret string) (string, error) {
	if secret != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, reason.MonitorSecretHeader, secret)
	}
	res, err := callCluster(ctx, c, retrySafe,
		func(ctx context.Context, conn grpc.ClientConnInterface) (*tkcoordv1.GetActivityResponse, error) {
			return tkcoordv1.NewAdminClient(conn).GetActivity(ctx, &tkcoordv1.GetActivityRequest{})
		})
	return res.GetJson(), err
}

// A screenSize is the space that is available to a view.
type screenSize struct{ rows, columns int }

// unlimitedScreen is large enough for everything that tkcoord top prints.
var unlimitedScreen = screenSize{1000, 1000}

// terminalSize returns the size of the terminal w, minus one line for the cursor. If the size is
// unknown, it assumes a terminal of 24 lines and 80 columns.
func terminalSize(w io.Writer) screenSize {
	if f, ok := w.(*os.File); ok {
		if columns, rows, err := term.GetSize(int(f.Fd())); err == nil && rows > 1 && columns > 0 {
			return screenSize{rows - 1, columns}
		}
	}
	return screenSize{23, 80}
}

// clip truncates text to the rows and columns of size.
func clip(text string, size screenSize) string {
	lines := strings.Split(strings.TrimSuffix(text, "\n"), "\n")
	for i, l := range lines {
		if r := []rune(l); len(r) > size.columns {
			lines[i] = string(r[:size.columns])
		}
	}
	return strings.Join(lines[:min(len(lines), size.rows)], "\n") + "\n"
}

// topMaxRows are the maximum numbers of rows, without headers, in the tables of policies,
// concurrency limits, busiest keys, denied keys, denials, policies with would-be denials, and their
// keys.
var topMaxRows = [...]int{20, 10, 10, 10, 8, 10, 10}

// newTopView renders a Monitor snapshot as text that fits into size. If there are too many rows, it
// removes them from the longest table first.
func newTopView(raw string, size screenSize) (string, error) {
	var s monitor.Snapshot
	if err := json.Unmarshal([]byte(raw), &s); err != nil {
		return "", fmt.Errorf("read the response: %w", err)
	}
	var window int64
	for _, p := range s.Policies {
		window = max(window, p.Analytics.WindowStartedAt)
	}
	var b strings.Builder
	fmt.Fprintf(&b, "%s  %s reporting through %s, %s into the minute\n",
		formatMillis(s.Meta.GeneratedAt), pluralize(len(s.Meta.Nodes), "node"),
		s.Meta.NodeID, formatDuration((s.Meta.GeneratedAt-window)/1000*1000))
	for _, w := range s.Meta.Warnings {
		fmt.Fprintf(&b, "! %s\n", oneLine(w))
	}
	b.WriteString(describeFailingCalls(s.FailingCalls))
	b.WriteString(leasingAdvice(&s))
	left := size.rows - strings.Count(b.String(), "\n")
	tables := [len(topMaxRows)]*table{
		policiesTable(&s), concurrencyTable(&s),
		keysTable(&s, "BUSIEST KEYS", func(a *monitor.Analytics) []monitor.KeyCount { return a.TopRequested }),
		keysTable(&s, "DENIED MOST", func(a *monitor.Analytics) []monitor.KeyCount { return a.TopDenied }),
		denialsTable(&s), shadowTable(&s),
		keysTable(&s, "WOULD BE DENIED MOST", func(a *monitor.Analytics) []monitor.KeyCount { return a.TopShadowed }),
	}
	for i, t := range tables {
		t.rows = t.rows[:min(len(t.rows), 1+topMaxRows[i])]
		if len(t.rows) > 1 {
			left -= 1 + len(t.rows) // including the blank line above the table
		}
	}
	for ; left < 0; left++ {
		longest := slices.MaxFunc(tables[:], func(a, b *table) int { return cmp.Compare(len(a.rows), len(b.rows)) })
		longest.rows = longest.rows[:max(1, len(longest.rows)-1)]
	}
	for _, t := range tables {
		if len(t.rows) < 2 { // the table has only its header
			continue
		}
		b.WriteByte('\n')
		if err := t.write(&b); err != nil {
			return "", err
		}
	}
	return clip(b.String(), size), nil
}

// describeFailingCalls returns lines of at most 80 columns about the most frequent mistakes of applications, or "" if there are none.
func describeFailingCalls(all []monitor.FailingCall) string {
	const maxNamed = 3
	var b strings.Builder
	for _, c := range all[:min(len(all), maxNamed)] {
		b.WriteString(wrapText("", oneLine(fmt.Sprintf("! %s from %s: %s of %s",
			cmp.Or(c.Caller, "anonymous"), c.Address, pluralize(c.Calls, "failed call"), methodLabel(c.Method)))))
		b.WriteString(wrapText("    ", oneLine(c.Error)))
	}
	if len(all) > maxNamed {
		b.WriteString("! Other calls have failed too: see tkcoord doctor refused.\n")
	}
	return b.String()
}

// leasingAdvice returns lines of at most 80 columns, apart from names, that say what a leasing block would gain and cost for the policies
// whose busy keys are not leased. It returns "" if there are none.
func leasingAdvice(s *monitor.Snapshot) string {
	const maxNamed = 3
	var b strings.Builder
	found := 0
	for _, p := range s.Policies {
		if len(p.UnleasedBusyKeys) == 0 {
			continue
		}
		found++
		if found <= maxNamed {
			name := oneLine(p.Name)
			if p.Inherited {
				name += ", a policy of the root,"
			}
			fmt.Fprintf(&b, "* %s is not leased, and its key %s is busy.\n", name, oneLine(shortKey(p.UnleasedBusyKeys[0].Key)))
		}
	}
	if found == 0 {
		return ""
	}
	if found > maxNamed {
		fmt.Fprintf(&b, "* The same holds for %d more; -o json lists them as unleasedBusyKeys.\n", found-maxNamed)
	}
	b.WriteString(`  With "leasing: {}", most checks of a busy key need no write to the log,
  unless they reserve, name a plan, are strict or have an idempotency key.
  A crash can then leave up to 1 % of its limit counted as assumed usage.
`)
	return b.String()
}

func policiesTable(s *monitor.Snapshot) *table {
	all := slices.Clone(s.Policies)
	slices.SortStableFunc(all, func(a, b monitor.PolicyView) int { return cmp.Compare(b.Analytics.Total, a.Analytics.Total) })
	t := &table{}
	t.row("POLICY", "KIND", "ALLOWED", "DENIED", "RATIO", "LIMIT", "P50", "P99", "REFUSED FOR")
	for _, p := range all {
		limit, p50, p99 := "", "", ""
		if p.Limit != nil {
			limit = fmt.Sprint(*p.Limit)
		}
		if l := p.Latency; l != nil {
			p50, p99 = milliseconds(l.P50), milliseconds(l.P99)
		}
		t.row(shadowLabel(p.Name, p.Shadow), cmp.Or(p.Strategy, p.Kind), p.Analytics.Allowed, p.Analytics.Denied,
			fmt.Sprintf("%.1f %%", 100*float64(p.Analytics.DenyRate)),
			limit, p50, p99, refusalsText(&p.Analytics))
	}
	return t
}

// milliseconds formats a latency in ms, or returns "" for 0.
func milliseconds(n monitor.Number) string {
	if n == 0 {
		return ""
	}
	return fmt.Sprintf("%.2f ms", float64(n))
}

// refusalsText lists the number of refusals for each reason that has any. For an admitter, the
// denials in each lane follow in parentheses.
func refusalsText(a *monitor.Analytics) string {
	var reasons, lanes []string
	for r := range strategy.Reason(strategy.NumReasons) {
		if n := a.RefusedByReason[r.String()]; n > 0 {
			reasons = append(reasons, fmt.Sprintf("%s %d", reasonText(r.String()), n))
		}
	}
	for _, l := range monitor.Lanes {
		if n := a.DeniedByLane[l.String()]; n > 0 {
			lanes = append(lanes, fmt.Sprintf("%s %d", l, n))
		}
	}
	if lanes == nil {
		return strings.Join(reasons, ", ")
	}
	return strings.TrimSpace(strings.Join(reasons, ", ") + " (" + strings.Join(lanes, ", ") + ")")
}

func concurrencyTable(s *monitor.Snapshot) *table {
	t := &table{}
	t.row("CONCURRENCY", "HELD", "LIMIT", "LOWEST ROUND TRIP", "LAST")
	for _, l := range s.ConcurrencyLimits {
		t.row(l.Name, l.Inflight, fmt.Sprintf("%.0f", float64(l.Limit)), milliseconds(l.RTTNoload), milliseconds(l.LastRTT))
	}
	return t
}

// shadowTable returns a table of the policies under which shadow mode has allowed requests.
func shadowTable(s *monitor.Snapshot) *table {
	t := &table{}
	t.row("IN SHADOW MODE", "WOULD BE DENIED", "FOR")
	for _, p := range s.Policies {
		var sum int64
		for _, n := range p.Analytics.ShadowedByReason {
			sum += n
		}
		if sum > 0 {
			t.row(p.Name, sum, refusalsText(&monitor.Analytics{RefusedByReason: p.Analytics.ShadowedByReason}))
		}
	}
	return t
}

// keysTable returns a table of the most frequent keys across all policies. list selects the keys of one policy.
func keysTable(s *monitor.Snapshot, title string, list func(*monitor.Analytics) []monitor.KeyCount) *table {
	type keyOf struct {
		monitor.KeyCount
		policy string
	}
	var all []keyOf
	for _, p := range s.Policies {
		for _, k := range list(&p.Analytics) {
			all = append(all, keyOf{k, p.Name})
		}
	}
	slices.SortStableFunc(all, func(a, b keyOf) int { return cmp.Compare(b.Count, a.Count) })
	t := &table{}
	t.row(title, "TIMES", "POLICY")
	for _, k := range all {
		t.row(shortKey(k.Key), k.Count, k.policy)
	}
	return t
}

func denialsTable(s *monitor.Snapshot) *table {
	t := &table{}
	t.row("NEWEST DENIALS", "POLICY", "KEY", "BY", "REASON", "RETRY AFTER", "NODE")
	for _, d := range slices.Backward(s.RecentDenials) {
		t.row(time.UnixMilli(d.At).UTC().Format(time.TimeOnly), d.Policy, shortKey(d.Key), cmp.Or(d.Lane, "rate"),
			reasonText(d.Reason), retryText(d.Reason, d.Decision.RetryAfterMs), d.Node)
	}
	return t
}

// shortKey truncates a key to fit into a table column.
func shortKey(key string) string {
	const maxRunes = 30
	switch r := []rune(key); {
	case key == "":
		return `""`
	case len(r) > maxRunes:
		return string(r[:maxRunes-3]) + "..."
	}
	return key
}
