package acceptance

import (
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// Requests that take turns among three nodes get exactly their limit through each API. This is the
// one test of the package that needs no build tag.
func TestEveryAPIEnforcesALimit(t *testing.T) {
	const limit = 5
	policies := policyFile(map[string]string{
		"checks": "strategy: fixedWindow, limit: 5, period: 24h",
		"debits": "strategy: fixedWindow, limit: 5, period: 24h, overdraft: true",
	})
	runOnCluster(t, policies, func(t *testing.T, c *testcluster.Cluster) {
		for i, a := range append(allAPIs, forwardAuth) {
			policy, key := "checks", string(rune('a'+i))
			if a.debits {
				policy = "debits"
			}
			var requests []request
			for n := range 2 * limit {
				requests = append(requests, request{at: time.Duration(n) * 100 * time.Millisecond, client: n, key: key, cost: 1})
			}
			for n, got := range send(t, a.newClients(c, 3), policy, requests) {
				wantReason := edge.ReasonNone
				if n >= limit {
					wantReason = edge.ReasonLimit
				}
				if got.Allowed != (n < limit) || got.Reason != wantReason {
					t.Errorf("%s: request %d under a limit of %d got %+v", a.name, n+1, limit, got.Decision)
				}
			}
		}
	})
}
