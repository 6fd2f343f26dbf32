package cli

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

// maxStatusResults is the largest value of --max-results that the cluster accepts.
const maxStatusResults = 10_000

func newPolicyStatusCommand(a *cli) *cobra.Command {
	maxResults, watch := int32(15), false
	var shortened bool
	cmd := &cobra.Command{
		Use:   "status NAME [KEY]",
		Short: "Show how much of a policy's limit is in use, and by whom",
		Long: `Show how much of a policy's limit is in use. A fair share is shown with its
tenants, a concurrency limit with its holders, and any other policy with the
counters that 'tkcoord policy get' describes. KEY is only for a concurrency
limit with perKey; 'tkcoord key get' shows one key of any policy.

The tenants of a fair share have these columns, for the current window:

  GUARANTEED  the tenant's fair share of the budget, according to its weight
  GRANTED     its used, assumed, reserved and leased credits
  USED        the credits that are known to have been admitted
  BORROWED    what it got beyond its fair share, which others did not need
  DEBT        what it was granted beyond its fair share in earlier windows; this
              counts as usage in the current window
  REFUSED     the number of its requests that were denied
  FOR OTHERS  how many of those were denied in favor of tenants that have less;
              the rest were denied because the budget was exhausted

A tenant is "expected" if it was active in recent windows but has made no
request in this one. Credits are held back for it, fewer as the window goes on.

Under a concurrency limit, callers of Admit hold slots, and users of semaphores
queue for permits. Each edge has a SHARE, and counts its own requests against
it. IN USE, WANTS and WAITING come from the edge's last report. RECALLED is the
part of its share that the edge still has to return. An edge that stops
reporting is fenced: it stops admitting requests by itself, and its share then
goes to other edges. The token of permits or a slot is what 'tkcoord policy
revoke' needs.`,
		Example: `  tkcoord policy status db --watch
  tkcoord policy status exports customer-17
  tkcoord policy status tenants -o json |
    jq '.fair_shares[] | select(.refused > 0)'`,
		Args:              wantArgs(1, 2, "NAME and an optional KEY"),
		ValidArgsFunction: a.completePolicies(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if maxResults < 1 || maxResults > maxStatusResults {
				return usagef("--max-results: got %d, want 1 to %d", maxResults, maxStatusResults)
			}
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			return a.showEachSecond(cmd.Context(), watch, func() (string, any, error) {
				return fetchPolicyStatus(cmd.Context(), c, args[0], escrow.StoredKey(strings.Join(args[1:], ""), shortened), maxResults)
			})
		},
	}
	cmd.Flags().Int32Var(&maxResults, "max-results", maxResults, "`number` of tenants or holders to show, largest first; at most 10000")
	cmd.Flags().BoolVar(&watch, "watch", false, watchUsage)
	cmd.Flags().BoolVar(&shortened, "shortened", false, "KEY is the shortened form of a long key, as lists show it")
	return cmd
}

// fetchPolicyStatus returns the text and the JSON output of tkcoord policy status, which depend on
// the kind of the named policy. key is a stored key, and is empty if the user has given none.
func fetchPolicyStatus(ctx context.Context, c *client, name, key string, maxResults int32) (string, any, error) {
	res, err := getPolicies(ctx, c, name)
	if err != nil {
		return "", nil, err
	}
	all, err := policiesFromProto(res)
	switch {
	case err != nil:
		return "", nil, err
	case len(all) != 1:
		return "", nil, fmt.Errorf("the cluster returned %d policies named %q, want one", len(all), name)
	case all[0].Kind == policy.Concurrency:
		return fetchOccupancy(ctx, c, &tkcoordv1.GetOccupancyRequest{Policy: name, Key: key, Shortened: true, MaxResults: maxResults})
	case key != "":
		return "", nil, hint(fmt.Errorf("policy %q does not limit concurrency, so it takes no KEY", name), "tkcoord key get shows one key")
	case all[0].Kind == policy.FairShare:
		return fetchTenantUsage(ctx, c, &tkcoordv1.GetFairSharesRequest{Policy: name, MaxResults: maxResults})
	}
	list, err := jsonv1.PolicyListOf(res, all)
	if err != nil {
		return "", nil, fmt.Errorf("convert the policy: %w", err)
	}
	var text strings.Builder
	err = writePolicies(&text, formatTable, res)
	return text.String(), list.Policies[0], err
}
