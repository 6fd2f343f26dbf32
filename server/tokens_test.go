package server_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

const calendarPolicies = `
version: 2
policies:
  calls: {limit: 5000, period: day, timezone: Europe/Paris, leasing: {}}
  tokens: {limit: 3000, period: day, overdraft: true, timezone: Europe/Paris, leasing: {}}
`

// Edges at the root and in a region share a quota and a token budget in stacks. They get exactly the budget
// on each day of the policies' time zone, and a request that the budget denies costs no call.
func TestTokenStacksAcrossMidnight(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		midnight := time.Date(2000, 1, 1, 23, 0, 0, 0, time.UTC)
		time.Sleep(time.Until(midnight) - 30*time.Second)
		root := testcluster.NewCluster(t, calendarPolicies)
		region := root.NewRegion("eu")
		edges := []*edge.Edge{root.NewEdge(), region.NewEdge()}
		client := throttlekitv1.NewRateLimiterClient(region.Conn())
		for day := range 2 {
			admitted, local := 0, 0
			for i := range 1600 {
				e := edges[i%2]
				v, err := edge.CheckAll(t.Context(),
					edge.Part{Limiter: e.Limiter("tokens"), Key: "k", Cost: 2}, edge.Part{Limiter: e.Limiter("calls"), Key: "k"})
				if err != nil || !v.ResetAt.Equal(midnight) {
					t.Fatalf("day %d, request %d: %+v, %v, want a reset at %v", day, i, v, err, midnight)
				}
				if v.Allowed {
					admitted++
				}
				if v.Source == edge.FromCredits {
					local++
				}
				time.Sleep(time.Millisecond)
			}
			if admitted != 1500 || local == 0 {
				t.Errorf("day %d: %d requests were admitted, %d of them from leases; want 1500, and some from leases", day, admitted, local)
			}
			res, err := client.Peek(t.Context(), &throttlekitv1.PeekRequest{Policy: "tokens", Key: "k"})
			if err != nil || res.Decision.Allowed || res.Decision.Limit != 3000 {
				t.Errorf("day %d: Peek = %v, %v", day, res, err)
			}
			if day == 0 {
				time.Sleep(time.Until(midnight) + time.Second)
				midnight = midnight.Add(24 * time.Hour)
			}
		}
		if res, err := client.Check(t.Context(), &throttlekitv1.CheckRequest{Policy: "tokens"}); !res.GetDecision().GetAllowed() {
			t.Errorf("a check under the policy with an overdraft alone: %v, %v", res, err)
		}

		// The token budget is the only part of this stack that belongs to the root.
		region.ApplyPolicies("version: 2\npolicies: {own: {strategy: fixedWindow, limit: 5, period: 1h}}")
		for i, want := range []int64{4, 3, 3} {
			res, err := client.Check(t.Context(), &throttlekitv1.CheckRequest{
				Policy: "own", Key: "k", Also: []*throttlekitv1.Part{{Policy: "tokens", Key: "mixed", Cost: 2000}},
			})
			own, peekErr := client.Peek(t.Context(), &throttlekitv1.PeekRequest{Policy: "own", Key: "k"})
			if err != nil || peekErr != nil || res.Decision.Allowed != (i < 2) || own.Decision.Remaining != want {
				t.Errorf("mixed stack %d: %v, %v, and then %v, %v", i, res, err, own, peekErr)
			}
		}
	})
}
