package cli

import (
	"context"
	"fmt"
	"strings"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"google.golang.org/grpc"
)

// fetchTenantUsage returns the text and the JSON output of tkcoord policy status for a fair share.
func fetchTenantUsage(ctx context.Context, c *client, req *tkcoordv1.GetFairSharesRequest) (string, any, error) {
	res, err := scanCluster(ctx, c, retrySafe,
		func(ctx context.Context, conn grpc.ClientConnInterface) (*tkcoordv1.GetFairSharesResponse, error) {
			return tkcoordv1.NewAdminClient(conn).GetFairShares(ctx, req)
		})
	if err != nil {
		return "", nil, err
	}
	return tenantUsageText(res), newTenantUsageReport(req.Policy, res), nil
}

func tenantUsageText(res *tkcoordv1.GetFairSharesResponse) string {
	var b strings.Builder
	fmt.Fprintf(&b, "granted %d of %d, held back %d, %s left of %s\n", res.Granted, res.Limit, res.HeldBack,
		formatDuration(res.WindowEndMs-res.ClockMs), formatDuration(res.WindowEndMs-res.WindowStartMs))
	fmt.Fprintf(&b, "%s, and %d expected\n", pluralize(res.Tenants, "tenant"), res.Expected)
	if len(res.FairShares) == 0 {
		return b.String()
	}
	var t table
	t.row("TENANT", "WEIGHT", "GUARANTEED", "GRANTED", "USED", "BORROWED", "DEBT", "REFUSED", "FOR OTHERS", "STATE")
	for _, s := range res.FairShares {
		state := "active"
		if s.Expected {
			state = "expected"
		}
		t.row(shortKey(s.Tenant), fmt.Sprint(float64(s.Weight)/1000), s.Guaranteed, s.Granted, usedAndAssumedText(s.Used, s.Assumed),
			max(0, s.Granted-s.Guaranteed), s.Debt, s.Refused, s.Refused-s.RefusedExhausted, state)
	}
	b.WriteByte('\n')
	_ = t.write(&b) // a Builder does not fail
	return b.String()
}

// A tenantUsageReport is the JSON output of tkcoord policy status for a fair share.
type tenantUsageReport struct {
	Policy      string         `json:"policy"`
	ClockMs     int64          `json:"clock_ms"`
	WindowStart int64          `json:"window_start_ms"`
	WindowEnd   int64          `json:"window_end_ms"`
	Limit       int64          `json:"limit"`
	Granted     int64          `json:"granted"`
	HeldBack    int64          `json:"held_back"`
	Tenants     int64          `json:"tenants"`
	Expected    int64          `json:"expected"`
	FairShares  []tenantReport `json:"fair_shares"`
}

type tenantReport struct {
	Tenant        string  `json:"tenant"`
	Weight        float64 `json:"weight"`
	Guaranteed    int64   `json:"guaranteed"`
	Granted       int64   `json:"granted"`
	Used          int64   `json:"used"`
	Assumed       int64   `json:"assumed"`
	Borrowed      int64   `json:"borrowed"`
	Debt          int64   `json:"debt"`
	Refused       int64   `json:"refused"`
	RefusedOthers int64   `json:"refused_for_others"`
	Expected      bool    `json:"expected"`
}

func newTenantUsageReport(policy string, res *tkcoordv1.GetFairSharesResponse) tenantUsageReport {
	r := tenantUsageReport{
		Policy: policy, ClockMs: res.ClockMs, WindowStart: res.WindowStartMs, WindowEnd: res.WindowEndMs, Limit: res.Limit,
		Granted: res.Granted, HeldBack: res.HeldBack, Tenants: res.Tenants, Expected: res.Expected, FairShares: []tenantReport{},
	}
	for _, s := range res.FairShares {
		r.FairShares = append(r.FairShares, tenantReport{
			s.Tenant, float64(s.Weight) / 1000, s.Guaranteed, s.Granted, s.Used, s.Assumed, max(0, s.Granted-s.Guaranteed),
			s.Debt, s.Refused, s.Refused - s.RefusedExhausted, s.Expected,
		})
	}
	return r
}
