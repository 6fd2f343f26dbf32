package cli

import (
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

func newPolicyGetCommand(a *cli) *cobra.Command {
	var counters, stale bool
	var version uint64
	cmd := &cobra.Command{
		Use:        "get [NAME]...",
		Short:      "Print policies as a file, or with their counters",
		SuggestFor: []string{"list", "ls", "show"},
		Long: `Print the named policies, or all policies.

By default the output is a YAML policy file in tkcoord's own format, which
'tkcoord policy apply' accepts.

With --counters the output is a table of each policy's counters. KEYS, OUT
(outstanding credits) and USED are sums over the policy's live windows. USED
TOTAL and REFUSED count from the policy's creation. WORST is the highest usage
of any window minus its limit, and never exceeds 0. For a policy that limits
only concurrency, LIMIT shows the slots. -o json has more counters.

In a region, a comment at the top names the policies that belong to the root.

With --stale, the first node that responds returns its own copy, even if there
is no leader. That copy may be out of date, or may never have taken effect.`,
		Example: `  tkcoord policy get > limits.yaml
  tkcoord policy get api --counters
  tkcoord policy get --at 7
  tkcoord policy get --stale --addr 192.0.2.2 > limits.yaml
  tkcoord policy get -o json | jq '.policies[].counters'`,
		ValidArgsFunction: a.completePolicies(0),
		RunE: func(cmd *cobra.Command, names []string) error {
			c, err := a.connect(cmd, formatYAML)
			if err != nil {
				return err
			}
			defer c.Close()
			req := &tkcoordv1.GetPoliciesRequest{Names: names, Stale: stale}
			if cmd.Flags().Changed("at") {
				req.Version = &version
			}
			res, err := fetchPolicies(cmd.Context(), c, req)
			if unavailable, ok := errors.AsType[*unavailableError](err); ok && unavailable.nodeResponded && !stale {
				err = hint(err, "--stale reads a node's own copy without a leader")
			}
			if err != nil {
				return err
			}
			format := formatYAML
			switch {
			case cmd.Flags().Changed("output"):
				format = a.opts.output
			case counters:
				format = formatTable
			}
			return writePolicies(a.stdout, format, res)
		},
	}
	cmd.Flags().BoolVar(&counters, "counters", false, "print a table with the counters, as -o table does")
	cmd.Flags().BoolVar(&stale, "stale", false, "read the node's own copy, even if there is no leader")
	cmd.Flags().Uint64Var(&version, "at", 0, "print the policies of this earlier `version`, which have no counters")
	cmd.MarkFlagsMutuallyExclusive("at", "counters")
	return cmd
}

func writePolicies(w io.Writer, format string, res *tkcoordv1.GetPoliciesResponse) error {
	all, err := policiesFromProto(res)
	if err != nil {
		return err
	}
	if format == formatJSON {
		list, err := jsonv1.PolicyListOf(res, all)
		if err != nil {
			return fmt.Errorf("convert the policies: %w", err)
		}
		return writeJSON(w, list)
	}
	comments := ""
	if s := res.Stale; s != nil {
		comments = fmt.Sprintf("# Stale: the copy of node %s, as of %s on the cluster clock.\n", s.NodeId, formatMillis(s.ClockMs))
	}
	comments += inheritedComment(res)
	comments += holdComments(res.Holds)
	if format == formatTable {
		if _, err := io.WriteString(w, comments); err != nil {
			return fmt.Errorf("write the output: %w", err)
		}
		return countersTable(res, all).write(w)
	}
	if _, err := w.Write(append([]byte(comments), policy.Format(all)...)); err != nil {
		return fmt.Errorf("write the output: %w", err)
	}
	return nil
}

// inheritedComment returns comment lines that name the policies that a region has from the root, or "" if
// there are none.
func inheritedComment(res *tkcoordv1.GetPoliciesResponse) string {
	var names []string
	for _, s := range res.Policies {
		if s.Inherited {
			names = append(names, oneLine(s.GetPolicy().GetName()))
		}
	}
	if len(names) == 0 {
		return ""
	}
	var b strings.Builder
	for line := range strings.Lines(wrapText("  ", "Policies of the root, which can be changed only there: "+strings.Join(names, ", "))) {
		b.WriteString("# " + strings.TrimLeft(line, " "))
	}
	return b.String()
}

func countersTable(res *tkcoordv1.GetPoliciesResponse, all []policy.Policy) *table {
	var t table
	// fits into 80 columns
	t.row("NAME", "LIMIT", "WINDOW", "KEYS", "OUT", "USED", "USED TOTAL", "REFUSED", "WORST")
	for i, p := range all {
		c := res.Policies[i].GetCounters()
		t.row(shadowLabel(p.Name, p.Shadow), policy.DescribeLimit(&p), policy.DescribePeriod(&p),
			c.GetLiveKeys(), c.GetLiveOutstanding(), usedAndAssumedText(c.GetLiveUsed(), c.GetLiveAssumed()),
			c.GetUsedTotal(), c.GetRefusedTotal(), c.GetWorstOvershoot())
	}
	return &t
}
