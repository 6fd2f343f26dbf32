//go:build slow

package acceptance

import (
	"context"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// The user's key may get a home in the region, and the shared key an escrow.
func TestStacksWaitInARegion(t *testing.T) {
	policies := policyFile(map[string]string{"user": "limit: 40, period: 10s", "shared": "limit: 1000000, period: 1h, leasing: {}"})
	runOnNode(t, policies, func(t *testing.T, root *testcluster.Cluster) {
		c := root.NewRegion("eu", testcluster.WithRoundTrip(50*time.Millisecond))
		e := c.NewEdge()
		sleepUntilMultiple(10 * time.Second)
		index := logEntries(c)
		admitted, stop := startWorkers(t, 3, func(ctx context.Context, _ int) error {
			time.Sleep(300 * time.Millisecond)
			return edge.WaitAll(ctx, edge.Part{Limiter: e.Limiter("user"), Key: "k"}, edge.Part{Limiter: e.Limiter("shared")})
		})
		defer stop()
		time.Sleep(29 * time.Second)
		if entries := logEntries(c) - index; admitted.Load() != 120 || entries > 600 {
			t.Errorf("%d stacks were admitted in three windows, with %d log entries", admitted.Load(), entries)
		}
	})
}

// The key is at home in the region when its requests begin to wait.
func TestWaitersOfAKeyWithAHomeShareOneQueue(t *testing.T) {
	runOnNode(t, policyFile(map[string]string{"api": "limit: 40, period: 10s"}), func(t *testing.T, root *testcluster.Cluster) {
		region := root.NewRegion("eu", testcluster.WithRoundTrip(80*time.Millisecond))
		e, atRoot := region.NewEdge(), root.NewEdge()
		l := e.Limiter("api")
		moveHome(t, e)
		sleepUntilMultiple(10 * time.Second)
		admitted, stop := startWorkers(t, 6, waitingFor(l))
		defer stop()
		for range 4 {
			time.Sleep(5 * time.Second)
			for _, asked := range []*edge.Edge{e, atRoot} {
				if s, err := asked.Keys().Get(t.Context(), "api", "k"); s.Waiting != 6 {
					t.Errorf("got %d waiters, %v; want 6", s.Waiting, err)
				}
			}
			before, begin := admitted.Load(), time.Now()
			must(t, l.Wait(t.Context(), "k", 30))
			if others := admitted.Load() - before; others > 6 || time.Since(begin) > 6*time.Second {
				t.Errorf("a large request was served after %v and %d others, of which 6 were earlier", time.Since(begin), others)
			}
		}
	})
}

// moveHome makes the edge's region the home of the key "k" of the policy "api".
func moveHome(t *testing.T, e *edge.Edge) {
	for range 4 {
		_, err := e.Limiter("api").Check(t.Context(), "k", 1)
		must(t, err)
		time.Sleep(time.Second)
	}
	if s, err := e.Keys().Get(t.Context(), "api", "k"); s.Home.Region == "" {
		t.Fatalf("the key has no home: %+v, %v", s, err)
	}
}

func TestWaitersAreServedByAHomeThatIsCutOff(t *testing.T) {
	runOnNode(t, policyFile(map[string]string{"api": "limit: 40, period: 10s"}), func(t *testing.T, root *testcluster.Cluster) {
		region := root.NewRegion("eu", testcluster.WithRoundTrip(80*time.Millisecond))
		e := region.NewEdge()
		moveHome(t, e)
		region.PartitionFromParent()
		must(t, e.Limiter("api").Wait(t.Context(), "k", 1)) // The region has not noticed the cut yet.
		time.Sleep(20 * time.Second)
		must(t, e.Limiter("api").Wait(t.Context(), "k", 1))
	})
}

// Checks that do not wait have used the key up at its home.
func TestHomeLeavesWaitersToTheRoot(t *testing.T) {
	runOnNode(t, policyFile(map[string]string{"api": "limit: 40, period: 1m"}), func(t *testing.T, root *testcluster.Cluster) {
		e := root.NewRegion("eu", testcluster.WithRoundTrip(80*time.Millisecond)).NewEdge()
		sleepUntilMultiple(time.Minute)
		for range 40 {
			_, err := e.Limiter("api").Check(t.Context(), "k", 1)
			must(t, err)
			time.Sleep(500 * time.Millisecond)
		}
		moveHome(t, e)
		defer startWaiters(t.Context(), e.Limiter("api"), "k", 3)()
		time.Sleep(3 * time.Second)
		for _, asked := range []*edge.Edge{e, root.NewEdge()} {
			if s, err := asked.Keys().Get(t.Context(), "api", "k"); s.Waiting != 3 {
				t.Errorf("got %d waiters, %v; want 3", s.Waiting, err)
			}
		}
	})
}
