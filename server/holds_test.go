package server_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// A recovery hold shows at the root and in a region. Reopening the policies at the root reaches the
// edges of both within seconds, although they were told to retry in weeks, and the keys keep their
// usage.
func TestReopenReachesEdgesAndRegions(t *testing.T) {
	const policies = `version: 2
policies:
  quota: {limit: 1000, period: month}
  gcra: {strategy: gcra, limit: 1000, period: 3000d}
  shared: {leasing: {}, fleetLeases: true, failOpen: false, strategy: fixedWindow, limit: 1000, period: 300d}
`
	synctest.Test(t, func(t *testing.T) {
		root := testcluster.NewCluster(t, policies, testcluster.WithNodes(1))
		region := root.NewRegion("eu", testcluster.WithNodes(1))
		names, edges := []string{"quota", "gcra", "shared"}, map[string]*edge.Edge{"root": root.NewEdge(), "region": region.NewEdge()}
		// expect checks whether a cost is allowed under each policy, at each edge, for a key of
		// that edge.
		expect := func(cost int64, want edge.Reason) {
			t.Helper()
			for where, e := range edges {
				for _, name := range names {
					if d, err := e.Limiter(name).Check(t.Context(), where, cost); err != nil || d.Reason != want {
						t.Fatalf("%s at the %s: a cost of %d got %+v, %v; want %v", name, where, cost, d, err, want)
					}
				}
			}
		}
		expectHolds := func(want int64) {
			t.Helper()
			for _, c := range []*testcluster.Cluster{root, region} {
				s, err := tkcoordv1.NewAdminClient(c.Conn()).Status(t.Context(), &tkcoordv1.StatusRequest{})
				if err != nil || s.HeldPolicies != want || want > 0 && s.Holds[0].Inherited != (c == region) {
					t.Fatalf("the status has the holds %v, want %d: %v", s.GetHolds(), want, err)
				}
			}
		}
		expect(400, edge.ReasonNone)
		time.Sleep(2 * time.Minute) // The region returns the credits that it has not used.
		node := root.Leader().Server().Node()
		if applied, err := node.Propose(t.Context(), fsm.Recover{Generation: 2, To: node.ClusterTime()}); err != nil || applied.Err != nil {
			t.Fatal(err, applied.Err)
		}
		time.Sleep(time.Minute)
		expectHolds(3)
		for range 100 { // The keys become busy, so that their edges ask for leases.
			expect(1, edge.ReasonRecovering)
			time.Sleep(5 * time.Millisecond)
		}

		req := &tkcoordv1.ReopenPoliciesRequest{Names: names}
		if _, err := tkcoordv1.NewAdminClient(region.Conn()).ReopenPolicies(t.Context(), req); reason.Of(err) != reason.Region {
			t.Errorf("reopening in the region: %v", err)
		}
		if res, err := tkcoordv1.NewAdminClient(root.Conn()).ReopenPolicies(t.Context(), req); err != nil || len(res.Holds) > 0 {
			t.Fatal(res, err)
		}
		time.Sleep(2 * time.Second)
		expectHolds(0)
		expect(601, edge.ReasonLimit)
		expect(600, edge.ReasonNone)
	})
}
