package cli

import (
	"context"
	"fmt"
	"slices"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

func newPolicyReopenCommand(a *cli) *cobra.Command {
	var all, yes bool
	cmd := &cobra.Command{
		Use:   "reopen NAME... | --all",
		Short: "End the holds that policies have after a recovery",
		Long: `End the holds that policies have after a recovery, while the cluster runs.

A recovered cluster does not know the last grants of the lost nodes, so a policy
denies requests with the reason RECOVERING until its window ends. A reopened
policy serves at once, from the usage in the recovered state. What a key used
after that state is forgotten, so it may exceed its limit once, by at most the
limit. This cannot be undone.

--all also opens the policies that are created later. Slots and locks stay on
hold for their 30 seconds. Reopen a policy of the root at the root.`,
		Example: `  tkcoord policy reopen monthly daily
  tkcoord policy reopen --all --yes`,
		ValidArgsFunction: a.completePolicies(0),
		RunE: func(cmd *cobra.Command, names []string) error {
			if all == (len(names) > 0) {
				return usagef("want either the names of policies or --all")
			}
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			return a.reopen(cmd.Context(), c, &tkcoordv1.ReopenPoliciesRequest{Names: names, All: all}, yes)
		},
	}
	cmd.Flags().BoolVar(&all, "all", false, "reopen all policies, including those that are created later")
	registerYes(cmd, &yes)
	return cmd
}

// A reopenReport is the JSON output of tkcoord policy reopen.
type reopenReport struct {
	// Reopened are the holds that the policies had, and Remaining those that they still have.
	Reopened  []expectedHold        `json:"reopened"`
	Remaining []jsonv1.RecoveryHold `json:"still_on_hold"`
}

func (a *cli) reopen(ctx context.Context, c *client, req *tkcoordv1.ReopenPoliciesRequest, yes bool) error {
	current, err := getPolicies(ctx, c, req.Names...)
	if err != nil {
		return err
	}
	r := reopenReport{Remaining: []jsonv1.RecoveryHold{}}
	r.Reopened, err = holdsToEnd(current, req.All)
	if err != nil {
		return err
	}
	if len(r.Reopened) == 0 && (!req.All || !current.MayHold) {
		r.Remaining = append(r.Remaining, jsonv1.RecoveryHoldsOf(current.Holds)...)
		return a.showReopened(r, "nothing to reopen")
	}
	if err := a.confirmReopen(ctx, r.Reopened, req.All, yes); err != nil {
		return err
	}
	res, err := scanCluster(ctx, c, retrySafe,
		func(ctx context.Context, conn grpc.ClientConnInterface) (*tkcoordv1.ReopenPoliciesResponse, error) {
			return tkcoordv1.NewAdminClient(conn).ReopenPolicies(ctx, req)
		})
	if err != nil {
		return err
	}
	r.Remaining = append(r.Remaining, jsonv1.RecoveryHoldsOf(res.Holds)...)
	return a.showReopened(r, "reopened")
}

// holdsToEnd returns the holds in res that this cluster can end, longest first. It fails for a
// policy of the root, unless all is true.
func holdsToEnd(res *tkcoordv1.GetPoliciesResponse, all bool) ([]expectedHold, error) {
	if i := slices.IndexFunc(res.Policies, (*tkcoordv1.PolicyStatus).GetInherited); i >= 0 && !all {
		return nil, hint(fmt.Errorf("policy %q belongs to the root", res.Policies[i].Policy.GetName()), "run the command at the root")
	}
	policies, err := policiesFromProto(res)
	byName := make(map[string]*policy.Policy, len(policies))
	for i := range policies {
		byName[policies[i].Name] = &policies[i]
	}
	holds := []expectedHold{}
	for _, h := range jsonv1.RecoveryHoldsOf(res.Holds) {
		if p := byName[h.Policy]; p != nil && !h.Inherited {
			holds = append(holds, newExpectedHold(h, p))
		}
	}
	sortExpectedHolds(holds)
	return holds, err
}

// confirmReopen states the cost of ending the holds, and asks for confirmation unless yes is true.
func (a *cli) confirmReopen(ctx context.Context, holds []expectedHold, all, yes bool) error {
	w := a.stdout
	if a.opts.output == formatJSON {
		w = a.stderr
	}
	if len(holds) > 0 && (a.opts.output != formatJSON || !yes) {
		if err := writeHoldCosts(w, holds, "HOLD", "REOPENED: EXCESS"); err != nil {
			return err
		}
	}
	if all {
		return a.confirm(ctx, yes, "Reopen all policies, including those that are created later?")
	}
	return a.confirm(ctx, yes, "Reopen these policies?")
}

func (a *cli) showReopened(r reopenReport, outcome string) error {
	if a.opts.output == formatJSON {
		return writeJSON(a.stdout, r)
	}
	text := outcome + "\n"
	for _, h := range r.Remaining[:min(len(r.Remaining), maxHoldRows)] {
		why := "its slots stay on hold"
		if h.Inherited {
			why = "only the root can reopen it"
		}
		text += wrapText("", fmt.Sprintf("policy %s: %s, so %s", oneLine(h.Policy), why, holdEffect(h)))
	}
	return a.print("%s", text)
}
