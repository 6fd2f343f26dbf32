//go:build slow

package acceptance

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// Workers at the root and in two regions call Wait, work for 10 ms, and call it again. Nobody starves, but a worker that
// returns sooner gets more turns, above all where a whole window is free at once.
func TestWaitSharesALimitAmongSites(t *testing.T) {
	const warmUp, duration = 4 * time.Second, 20 * time.Second
	for _, tt := range []struct {
		name, spec string
		workers    int
		// Each site must get at least each admissions, and all sites together at least total.
		each, total int64
	}{
		{"fixed", "strategy: fixedWindow, limit: 20, period: 2s", 4, 40, 195},
		{"fixed with one worker", "strategy: fixedWindow, limit: 20, period: 2s", 1, 10, 195},
		{"gcra", "strategy: gcra, limit: 20, period: 2s", 4, 50, 195},
		{"bucket", "strategy: tokenBucket, burst: 5, limit: 10, period: 1s", 4, 50, 195},
		{"log", "strategy: slidingWindowLog, limit: 20, period: 2s", 4, 36, 180},
		{"no burst", "strategy: gcra, limit: 2, period: 1s, burst: 1", 4, 12, 38},
		{"no burst and a short interval", "strategy: gcra, limit: 10, period: 1s, burst: 1", 4, 35, 160},
		{"leaky", "strategy: leakyBucket, limit: 10, period: 1s, maxDelay: 2s", 1, 55, 190},
		{"leased", "strategy: fixedWindow, limit: 500, period: 5s", 16, 64, 1900},
		// The regions cannot use a third of these limits, so the root must get the rest.
		{"slow regions under fixed", "strategy: fixedWindow, limit: 100, period: 2s", 1, 50, 950},
		{"slow regions under gcra", "strategy: gcra, limit: 100, period: 2s", 1, 50, 950},
	} {
		t.Run(tt.name, func(t *testing.T) {
			runOnCluster(t, policyFile(map[string]string{"api": tt.spec}), func(t *testing.T, root *testcluster.Cluster) {
				us := root.NewRegion("us", testcluster.WithRoundTrip(80*time.Millisecond))
				sites := []*testcluster.Cluster{root, us, newFarRegion(root, "ap")}
				ctx, cancel := context.WithCancel(t.Context())
				counts := make([]atomic.Int64, len(sites))
				var workers sync.WaitGroup
				for i, site := range sites {
					l := site.NewEdge().Limiter("api")
					for range tt.workers {
						workers.Go(func() {
							for l.Wait(ctx, "k", 1) == nil {
								counts[i].Add(1)
								time.Sleep(10 * time.Millisecond)
							}
						})
					}
				}
				got := make([]int64, len(sites))
				for _, phase := range []time.Duration{warmUp, duration} {
					time.Sleep(phase)
					for i := range got {
						got[i] = counts[i].Swap(0)
					}
				}
				cancel()
				workers.Wait()
				t.Log("admissions by site:", got)
				if slices.Min(got) < tt.each || got[0]+got[1]+got[2] < tt.total {
					t.Errorf("want at least %d at each site, and %d in all", tt.each, tt.total)
				}
			})
		})
	}
}

// An edge stops leasing a key for which it has waited, and must resume once its callers no longer wait.
func TestEdgeLeasesAgainAfterWaitingForAReservation(t *testing.T) {
	policies := policyFile(map[string]string{"api": "limit: 1000000, period: month, leasing: {}"})
	runOnNode(t, policies, func(t *testing.T, c *testcluster.Cluster) {
		l := c.NewEdge().Limiter("api")
		reservation, err := l.Reserve(t.Context(), "k", 1_000_000, edge.ReserveOptions{})
		must(t, err)
		results := startWaiters(t.Context(), l, "k", 1)
		time.Sleep(time.Second)
		must(t, reservation.Settle(t.Context(), 0))
		must(t, results()[0].err)
		for _, wantLease := range []bool{false, true} {
			hasLease := false
			for range 500 {
				d, _ := l.Check(t.Context(), "k", 1)
				hasLease = hasLease || d.Source == edge.FromCredits
				time.Sleep(5 * time.Millisecond)
			}
			if hasLease != wantLease {
				t.Errorf("the edge leases the key: %t, want %t", hasLease, wantLease)
			}
			time.Sleep(20 * time.Second)
		}
	})
}
