package cli

import (
	"cmp"
	"context"
	"slices"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

func newRefusedCommand(a *cli) *cobra.Command {
	return &cobra.Command{
		Use:     "refused",
		GroupID: groupCluster,
		Short:   "Show callers whose role did not permit their calls",
		Long: `Show the callers whose role did not permit a call, and what to change.

Each node remembers these calls since it started. A node with --roles warn
records such calls but still serves them. Switch to --roles enforce once no
legitimate caller is listed. The exit code is 3 if any caller is listed.`,
		Example:           "  tkcoord refused\n  tkcoord refused -o json | jq -r '.refused[].name'",
		Args:              wantArgs(0, 0, ""),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, _ []string) error {
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			return a.refused(cmd.Context(), c)
		},
	}
}

// A refusedReport is the JSON output of tkcoord refused.
type refusedReport struct {
	Refused []refusedCall `json:"refused"` // newest first
	Missing []string      `json:"missing"` // addresses of unreachable nodes
}

type refusedCall struct {
	Name    string `json:"name"` // empty for an anonymous caller
	Role    string `json:"role"`
	Address string `json:"address"`
	Method  string `json:"method"`
	Reason  string `json:"reason"`
	Calls   int64  `json:"calls"`
	LastMs  int64  `json:"last_ms"`
	Node    string `json:"node"`
	Passed  bool   `json:"allowed"` // the call was only counted, not rejected
}

func (a *cli) refused(ctx context.Context, c *client) error {
	results, err := statusOfAll(ctx, c)
	if err != nil {
		return err
	}
	r := refusedReport{Refused: []refusedCall{}, Missing: []string{}}
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	for _, s := range results {
		if s.res == nil {
			r.Missing = append(r.Missing, s.addr)
			continue
		}
		l, err := c.connection(ctx, s.addr)
		if err != nil {
			r.Missing = append(r.Missing, s.addr)
			continue
		}
		res, err := tkcoordv1.NewAccessClient(l.conn).Refused(ctx, &tkcoordv1.RefusedRequest{})
		if err != nil {
			return describeRPCError(err)
		}
		for _, x := range res.Refusals {
			r.Refused = append(r.Refused, refusedCall{
				x.Name, x.Role, x.Address, x.Method, x.Reason, x.Calls, x.LastMs, res.NodeId, !res.Enforced,
			})
		}
	}
	slices.SortStableFunc(r.Refused, func(a, b refusedCall) int { return cmp.Compare(b.LastMs, a.LastMs) })
	if err := a.showRefused(&r); err != nil {
		return err
	}
	if len(r.Refused) > 0 {
		return errNo
	}
	return nil
}

func (a *cli) showRefused(r *refusedReport) error {
	if a.opts.output == formatJSON {
		return writeJSON(a.stdout, r)
	}
	for _, addr := range r.Missing {
		if err := a.print("! %s does not answer: it may have refused others\n", addr); err != nil {
			return err
		}
	}
	if len(r.Refused) == 0 {
		return a.print("no calls were refused\n")
	}
	for _, x := range r.Refused { // NB: a table would not fit into 80 columns.
		passed := ""
		if x.Passed {
			passed = ", let through"
		}
		err := a.print("%s  %s (%s) from %s at %s, %s%s\n    %s\n",
			formatSeconds(x.LastMs), cmp.Or(x.Name, "anonymous"), cmp.Or(x.Role, "no role"),
			x.Address, x.Node, pluralize(x.Calls, "call"), passed, x.Reason)
		if err != nil {
			return err
		}
	}
	return nil
}
