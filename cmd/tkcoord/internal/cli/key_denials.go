package cli

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

func newKeyDenialsCommand(a *cli) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "denials KEY",
		Short: "Show when and why a key was denied",
		Long: `Show the denials of a key in the last seven days, under all policies, newest
first. Denials that have the same policy, window and reason, and follow each
other within a minute, share a row. WINDOW names one of a policy's further
windows, and is empty for the policy's own limit.

The nodes keep denials in memory, so the command says before which time some may
be missing. A request that was sent to another region is known only there.`,
		Example:           `  tkcoord key denials ann`,
		Args:              wantArgs(1, 1, "one KEY"),
		ValidArgsFunction: cobra.NoFileCompletions,
	}
	return a.withKeySession(cmd, true, func(s *keySession, _ []string) error {
		req := &tkcoordv1.ListDenialsRequest{Key: s.sentKey(cmd.Flags().Arg(0)), Shortened: s.shortened}
		res, err := callKeys(s, retrySafe, req, tkcoordv1.KeysClient.ListDenials)
		if err != nil {
			return err
		}
		if a.opts.output == formatJSON {
			return writeJSON(a.stdout, jsonv1.KeyDenialsOf(res))
		}
		return s.printDenials(jsonv1.KeyDenialsOf(res))
	})
}

func (s *keySession) printDenials(d jsonv1.KeyDenials) error {
	gaps := fmt.Sprintf("Denials before %s may be missing.\n", formatMillis(d.CompleteSinceMs))
	if len(d.MissingNodes) > 0 {
		gaps += fmt.Sprintf("These nodes did not respond, so their denials are missing: %s.\n", strings.Join(d.MissingNodes, ", "))
	}
	if len(d.Denials) == 0 {
		return s.print("This cluster knows of no denial of the key.\n%s", gaps)
	}
	var t table
	t.row("POLICY", "WINDOW", "REASON", "REQUESTS", "FIRST", "LAST")
	for _, g := range d.Denials {
		t.row(g.Policy, g.Window, g.Reason, g.Count, formatMillis(g.FirstAtMs), formatMillis(g.LastAtMs))
	}
	return cmp.Or(t.write(s.stdout), s.print("\n%s", gaps))
}
