package cli

import (
	"context"
	"testing"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/testing/fakecluster"
)

func (n *testNode) GetFairShares(_ context.Context, req *tkcoordv1.GetFairSharesRequest) (*tkcoordv1.GetFairSharesResponse, error) {
	c := n.cluster
	c.mu.Lock()
	defer c.mu.Unlock()
	res, err := wire.GetFairSharesResponse(c.fake.Machine().Freeze(), req)
	if err != nil {
		return nil, fakecluster.Status(err)
	}
	return res, nil
}

func TestFair(t *testing.T) {
	c := startCluster(t, 2).withPolicies(`version: 2
policies:
  tenants: { limit: 90, period: 1m, fairShare: true, patterns: { gold: { weight: 3 }, "trial-*": { weight: 0.5 } } }
`)
	check := func(cost int64, tenants ...string) { c.must(fsm.NewCheck("tenants", cost, tenants...)) }
	check(2, "gold", "silver", "trial-7")
	c.set(func() { c.now += 60_000 })
	check(20, "silver", "silver", "gold")
	c.set(func() { c.now += 54_000 })
	check(10, "silver", "silver", "silver", "gold", "gold")
	c.golden(c.on("policy", "status", "tenants"), "fair")
	c.golden(c.on("policy", "status", "tenants", "-o", "json"), "fair.json")
	c.on("policy", "status", "other").wants(t, exitFailed, `tkcoord: policy status: .*"other".*\n`)
	c.on("policy", "status", "tenants", "--max-results", "0").wants(t, exitUsage,
		`tkcoord: policy status: --max-results: got 0, want 1 to 10000 .*\n`)
}
