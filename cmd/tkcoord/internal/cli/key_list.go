package cli

import (
	"bufio"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"math"

	"github.com/spf13/cobra"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

// defaultNearest is the number of keys that tkcoord key list --nearest shows by default.
const defaultNearest = 20

func newKeyListCommand(a *cli) *cobra.Command {
	var prefix, plan string
	var all, nearest, previous, noPlan, allowIncomplete bool
	var limit int
	cmd := &cobra.Command{
		Use:   "list POLICY",
		Short: "List the keys of a policy, or those nearest to their limit",
		Long: `List the keys of a policy that have a record, sorted by key. With --all, the
list also has the keys that are in use and have no record. With --nearest, it
has the keys that have used the largest fraction of their limit, highest first.
--plan and --no-plan narrow each of these lists by the plan in a key's record.

With --previous, the list has what each key has used in its last two days,
weeks, months, quarters or years. A billing job reads it with --output json. If
that usage may be too low, as after a crash or a recovery, the command prints
the whole list and the reasons, and then fails unless --allow-incomplete is
given. Other lists only warn. The JSON document has the reasons in "incomplete".

For a key that is delegated to a region, USED names that home and says how old
the figure is. --all includes these keys, even if no usage is known yet.

The keys are fetched in pages, which do not delay the cluster's other work.`,
		Example: `  tkcoord key list api
  tkcoord key list api --all --prefix trial: --limit 50
  tkcoord key list api --nearest --plan pro
  tkcoord key list api --previous --output json`,
		Args: wantArgs(1, 1, "one POLICY"),
	}
	cmd.Flags().StringVar(&prefix, "prefix", "", "list only the keys that begin with this `text`")
	cmd.Flags().StringVar(&plan, "plan", "", "list only the keys that have the plan with this `name`")
	cmd.Flags().BoolVar(&noPlan, "no-plan", false, "list only the keys that have no plan")
	cmd.Flags().BoolVar(&all, "all", false, "also list the keys in use that have no record")
	cmd.Flags().BoolVar(&nearest, "nearest", false, "list the keys that are nearest to their limit")
	cmd.Flags().BoolVar(&previous, "previous", false, "list the usage of the keys in their last two calendar periods")
	cmd.Flags().BoolVar(&allowIncomplete, "allow-incomplete", false, "with --previous, succeed even if the usage may be too low")
	cmd.Flags().IntVar(&limit, "limit", 0,
		fmt.Sprintf("list at most this `number` of keys (default all, or %d with --nearest)", defaultNearest))
	return a.withKeySession(cmd, false, func(s *keySession, _ []string) error {
		req := &tkcoordv1.ListKeysRequest{Policy: s.policy, Prefix: prefix}
		if noPlan || plan != "" {
			req.Plan = &plan
		}
		switch {
		case cmd.Flags().Changed("limit") && limit < 1:
			return usagef("--limit: got %d, want at least 1", limit)
		case cmd.Flags().Changed("plan") && (noPlan || plan == ""):
			return usagef("want either --plan with the name of a plan, or --no-plan")
		case previous && nearest:
			return usagef("want either --previous or --nearest")
		case allowIncomplete && !previous:
			return usagef("--allow-incomplete needs --previous")
		case previous:
			req.Selection = tkcoordv1.KeySelection_KEY_SELECTION_PREVIOUS
		case nearest:
			req.Selection, limit = tkcoordv1.KeySelection_KEY_SELECTION_NEAREST_LIMIT, cmp.Or(limit, defaultNearest)
		case all:
			req.Selection = tkcoordv1.KeySelection_KEY_SELECTION_ALL
		}
		list := s.listAsTable
		if a.opts.output == formatJSON {
			list = s.listAsJSON
		}
		incomplete, err := list(req, limit)
		if err != nil {
			return err
		}
		return s.reportIncomplete(incomplete, previous && !allowIncomplete)
	})
}

// reportIncomplete warns of each reason why a list is incomplete. If there is one and mustBeComplete is true, it returns an error.
func (s *keySession) reportIncomplete(reasons []*tkcoordv1.Incomplete, mustBeComplete bool) error {
	for _, x := range reasons {
		label := x.Reason.Name()
		if x.Keys > 0 {
			label += ", " + pluralize(x.Keys, "key")
		}
		fmt.Fprint(s.stderr, wrapText("", fmt.Sprintf("warning: the list is incomplete (%s): %s", label, oneLine(x.Message))))
	}
	if len(reasons) == 0 || !mustBeComplete {
		return nil
	}
	return hint(errors.New("the listed usage may be too low"), "add --allow-incomplete to accept that")
}

// eachPage calls f for each page of the keys that req selects, up to limit keys if limit is not 0. The
// first page may be empty. It returns why the pages are incomplete.
func (s *keySession) eachPage(
	req *tkcoordv1.ListKeysRequest, limit int, f func([]*tkcoordv1.KeyStatus) error,
) (incomplete []*tkcoordv1.Incomplete, _ error) {
	for left := cmp.Or(limit, math.MaxInt); left > 0; {
		req.PageSize = int32(min(left, fsm.MaxListedKeys))
		res, err := callKeysPatiently(s, retrySafe, req, tkcoordv1.KeysClient.ListKeys)
		if err != nil {
			return nil, err
		}
		incomplete = tkcoordv1.MergeIncomplete(incomplete, res.Incomplete)
		if err := f(res.Keys); err != nil || res.NextPageToken == "" {
			return incomplete, err
		}
		req.PageToken, left = res.NextPageToken, left-len(res.Keys)
	}
	return incomplete, nil
}

// listAsTable prints each page as it arrives, so that a long list needs little memory.
func (s *keySession) listAsTable(req *tkcoordv1.ListKeysRequest, limit int) ([]*tkcoordv1.Incomplete, error) {
	var t table
	addRows := (*keyText).addCurrentRow
	if req.Selection == tkcoordv1.KeySelection_KEY_SELECTION_PREVIOUS {
		addRows = (*keyText).addPreviousRows
		t.row("KEY", "WINDOW", "START", "END", "TOPPED UP", "ASSUMED", "USED")
	} else {
		t.row("KEY", "LIMIT", "FROM", "USED", "REMAINING", "NOW", "NOTE")
	}
	out := bufio.NewWriter(s.stdout)
	listed := 0
	incomplete, err := s.eachPage(req, limit, func(page []*tkcoordv1.KeyStatus) error {
		listed += len(page)
		for _, status := range page {
			addRows(new(keyText(jsonv1.KeyStatusOf(status))), &t)
		}
		err := t.write(out)
		t.rows = t.rows[:0]
		return cmp.Or(err, flushOutput(out))
	})
	listsOnlyRecords := req.Selection == tkcoordv1.KeySelection_KEY_SELECTION_UNSPECIFIED && req.GetPlan() == ""
	if err == nil && listed == 0 && listsOnlyRecords {
		fmt.Fprintln(s.stderr, "This list has only keys with a record. Add --all for the keys that are in use.")
	}
	return incomplete, err
}

// addCurrentRow adds the key's limit and its present usage to a list.
func (r *keyText) addCurrentRow(t *table) {
	from, record := r.Source, valueOf(r.Record)
	if r.Plan != "" {
		from = "plan " + r.Plan
	}
	note := cmp.Or(record.BlockNote, valueOf(r.SharedRecord).BlockNote, record.Note)
	t.row(r.Key, r.limitText(), from, r.usedText(), r.remainingText(), r.verdict(), valueOf(note))
}

// addPreviousRows adds a row to a list for each ended period of the key.
func (r *keyText) addPreviousRows(t *table) {
	for _, p := range r.endedPeriods() {
		t.row(r.Key, cmp.Or(p.window, "-"), formatSeconds(p.StartMs), formatSeconds(p.EndMs), p.ToppedUp, p.Assumed, p.usedText())
	}
}

// listAsJSON prints one JSON document, page by page, with each key on a line.
func (s *keySession) listAsJSON(req *tkcoordv1.ListKeysRequest, limit int) ([]*tkcoordv1.Incomplete, error) {
	const opening = "{\n  \"keys\": ["
	out := bufio.NewWriter(s.stdout) // Flush reports its errors.
	before := opening
	incomplete, err := s.eachPage(req, limit, func(page []*tkcoordv1.KeyStatus) error {
		for _, status := range page {
			line, err := json.Marshal(jsonv1.KeyStatusOf(status))
			if err != nil {
				return err
			}
			_, _ = fmt.Fprintf(out, "%s\n    %s", before, line)
			before = ","
		}
		return flushOutput(out)
	})
	if err != nil {
		return nil, err
	}
	reasons, err := json.Marshal(jsonv1.IncompleteOf(incomplete))
	if err != nil {
		return nil, err
	}
	end := "\n  ]"
	if before == opening {
		end = opening + "]"
	}
	return incomplete, s.print("%s,\n  \"incomplete\": %s\n}\n", end, reasons)
}

func flushOutput(w *bufio.Writer) error {
	if err := w.Flush(); err != nil {
		return fmt.Errorf("write the output: %w", err)
	}
	return nil
}
