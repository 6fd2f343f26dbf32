package cli

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"google.golang.org/grpc"
)

func newFairCommand(a *cli) *cobra.Command {
	req := tkcoordv1.GetSharesRequest{MaxResults: 20}
	watch := false
	cmd := &cobra.Command{
		Use:     "fair POLICY",
		GroupID: groupPolicies,
		Short:   "Show how tenants divide the budget of a fair share",
		Long: `Show how the tenants of a policy with fairShare divide its budget in the current
window.

  GUARANTEED  the tenant's share of the budget, according to its weight
  BORROWED    what it used beyond that, from shares that others did not need
  DEBT        what it was granted beyond its share in earlier windows; this
              counts as usage in the current window
  REFUSED     the number of its requests that were denied
  FOR OTHERS  how many of those were denied in favor of tenants that have less;
              the rest were denied because the budget was exhausted

A tenant is "expected" if it was active in recent windows but has made no
request in this one. Credits are held back for it, fewer as the window goes on.`,
		Example: `  tkcoord fair tenants
  tkcoord fair tenants --watch
  tkcoord fair tenants -o json | jq '.shares[] | select(.refused > 0)'`,
		Args:              wantArgs(1, 1, "POLICY"),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, args []string) error {
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			req.Policy = args[0]
			return a.fair(cmd.Context(), c, &req, watch)
		},
	}
	cmd.Flags().Int32Var(&req.MaxResults, "max-results", req.MaxResults, "`number` of tenants to show, highest usage first; at most 10000")
	cmd.Flags().BoolVar(&watch, "watch", false, watchUsage)
	return cmd
}

func (a *cli) fair(ctx context.Context, c *client, req *tkcoordv1.GetSharesRequest, watch bool) error {
	if req.MaxResults < 1 || req.MaxResults > 10_000 {
		return usagef("--max-results: got %d, want 1 to 10000", req.MaxResults)
	}
	return a.showEachSecond(ctx, watch, func() (string, any, error) {
		res, err := callCluster(ctx, c, retrySafe,
			func(ctx context.Context, conn grpc.ClientConnInterface) (*tkcoordv1.GetSharesResponse, error) {
				return tkcoordv1.NewAdminClient(conn).GetShares(ctx, req)
			})
		if err != nil {
			return "", nil, err
		}
		return tenantUsageText(res), newTenantUsageReport(req.Policy, res), nil
	})
}

func tenantUsageText(res *tkcoordv1.GetSharesResponse) string {
	var b strings.Builder
	fmt.Fprintf(&b, "used %d of %d, held back %d, %s left of %s\n", res.Used, res.Limit, res.HeldBack,
		formatDuration(res.WindowEndMs-res.ClockMs), formatDuration(res.WindowEndMs-res.WindowStartMs))
	fmt.Fprintf(&b, "%s, and %d expected\n", pluralize(res.Tenants, "tenant"), res.Expected)
	if len(res.Shares) == 0 {
		return b.String()
	}
	var t table
	t.row("TENANT", "WEIGHT", "GUARANTEED", "USED", "BORROWED", "DEBT", "REFUSED", "FOR OTHERS", "STATE")
	for _, s := range res.Shares {
		state := "active"
		if s.Expected {
			state = "expected"
		}
		t.row(shortKey(s.Tenant), fmt.Sprint(float64(s.Weight)/1000), s.Guaranteed, s.Used, max(0, s.Used-s.Guaranteed),
			s.Debt, s.Refused, s.Refused-s.RefusedExhausted, state)
	}
	b.WriteByte('\n')
	_ = t.write(&b) // a Builder does not fail
	return b.String()
}

// A tenantUsageReport is the JSON output of tkcoord fair.
type tenantUsageReport struct {
	Policy      string         `json:"policy"`
	ClockMs     int64          `json:"clock_ms"`
	WindowStart int64          `json:"window_start_ms"`
	WindowEnd   int64          `json:"window_end_ms"`
	Limit       int64          `json:"limit"`
	Used        int64          `json:"used"`
	HeldBack    int64          `json:"held_back"`
	Tenants     int64          `json:"tenants"`
	Expected    int64          `json:"expected"`
	Shares      []tenantReport `json:"shares"`
}

type tenantReport struct {
	Tenant        string  `json:"tenant"`
	Weight        float64 `json:"weight"`
	Guaranteed    int64   `json:"guaranteed"`
	Used          int64   `json:"used"`
	Borrowed      int64   `json:"borrowed"`
	Debt          int64   `json:"debt"`
	Refused       int64   `json:"refused"`
	RefusedOthers int64   `json:"refused_for_others"`
	Expected      bool    `json:"expected"`
}

func newTenantUsageReport(policy string, res *tkcoordv1.GetSharesResponse) tenantUsageReport {
	r := tenantUsageReport{
		Policy: policy, ClockMs: res.ClockMs, WindowStart: res.WindowStartMs, WindowEnd: res.WindowEndMs, Limit: res.Limit,
		Used: res.Used, HeldBack: res.HeldBack, Tenants: res.Tenants, Expected: res.Expected, Shares: []tenantReport{},
	}
	for _, s := range res.Shares {
		r.Shares = append(r.Shares, tenantReport{
			s.Tenant, float64(s.Weight) / 1000, s.Guaranteed, s.Used, max(0, s.Used-s.Guaranteed), s.Debt, s.Refused,
			s.Refused - s.RefusedExhausted, s.Expected,
		})
	}
	return r
}
