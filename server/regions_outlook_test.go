package server_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/internal/wire"
)

// outlooksOf returns the outlooks that the first region of root has reported, by policy.
func outlooksOf(t *testing.T, root *testcluster.Cluster) map[string]*tkcoordv1.PolicyOutlook {
	t.Helper()
	res, err := tkcoordv1.NewRegionsClient(root.Conn()).Get(t.Context(), &tkcoordv1.RegionsGetRequest{})
	if err != nil {
		t.Fatal(err)
	}
	byPolicy := make(map[string]*tkcoordv1.PolicyOutlook)
	for _, o := range res.Regions[0].RecentRequests.GetPolicies() {
		byPolicy[o.Policy] = o
	}
	return byPolicy
}

// The outlook covers concurrency limits, Fleet leases, shadow mode and Envoy, and forgets all requests after a minute.
func TestOutlookOfOtherRequests(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root := testcluster.NewCluster(t, `
version: 2
policies:
  slots: {concurrency: {limit: 5}}
  guarded: {concurrency: {limit: 5}}
  fleet: {limit: 1000, period: 1h, leasing: {}, fleetLeases: true, fallback: {limit: 100, period: 1m}}
  trial: {limit: 5, period: 1h, shadow: true}
  gateway: {limit: 5, period: 1h}
domains: {d: {user: {policy: gateway}}}
`)
		eu := newFarRegion(root, "eu")
		limiter, fleet := throttlekitv1.NewRateLimiterClient(eu.Conn()), throttlekitv1.NewFleetClient(eu.Conn())
		if _, err := limiter.Admit(t.Context(), &throttlekitv1.AdmitRequest{Policy: "slots"}); err != nil {
			t.Fatal(err)
		}
		if _, err := fleet.Reserve(t.Context(), &throttlekitv1.ReserveRequest{Policy: "fleet", Wants: 3}); err != nil {
			t.Fatal(err)
		}
		admitAt(t, eu.Nodes[0], "trial", 1)
		newGateway(t, eu).use("user=ann", 1)
		e := eu.NewEdge()
		guard, err := e.Guard("guarded", edge.GuardOptions{})
		if err != nil {
			t.Fatal(err)
		}
		slot, err := guard.Acquire(t.Context(), 1)
		if err != nil {
			t.Fatal(err)
		}
		time.Sleep(6 * time.Second)
		outlooks := outlooksOf(t, root)
		for policy, want := range map[string]string{
			"slots": "needs-root", "guarded": "needs-root", "fleet": "escrow", "trial": "", "gateway": "needs-root",
		} {
			if o := outlooks[policy]; o.GetRequests() == 0 || wire.OutageReasonName(o.MainReason) != want {
				t.Errorf("the outlook of %s is %v, want the reason %q", policy, o, want)
			}
		}
		slot.Release(edge.OK)
		time.Sleep(90 * time.Second)
		if outlooks := outlooksOf(t, root); len(outlooks) > 0 {
			t.Errorf("without recent requests, the outlooks are %v", outlooks)
		}
	})
}
