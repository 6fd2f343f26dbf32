//go:build slow

package acceptance

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

const waitingPolicies = `version: 2
policies:
  api: {strategy: fixedWindow, limit: 10, period: 24h}
`

// mustCheck makes a check with a cost of 1, and fails the test on an error.
func mustCheck(ctx context.Context, t *testing.T, l *edge.Limiter, key string) edge.Decision {
	t.Helper()
	d, err := l.Check(ctx, key, 1)
	if err != nil {
		t.Errorf("check of %q: %v", key, err)
	}
	return d
}

// A check of the SDK waits for a silent holder beyond the timeout of its batch, but not beyond its caller's
// deadline, and delays no other check.
func TestCheckWaitsForASilentHolder(t *testing.T) {
	runOnCluster(t, waitingPolicies, func(t *testing.T, c *testcluster.Cluster) {
		silent, l := c.NewEdge(), c.NewEdge().Limiter("api")
		silent.Limiter("api").TryAllow("k", 10)
		time.Sleep(time.Second)
		silent.Abandon()

		short, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		if d := mustCheck(short, t, l, "k"); d.Reason != edge.ReasonLeasedElsewhere {
			t.Errorf("with a short deadline: %+v", d)
		}
		var waiting sync.WaitGroup
		start := time.Now()
		waiting.Go(func() {
			if d := mustCheck(t.Context(), t, l, "k"); d.Reason != edge.ReasonLeasedElsewhere || time.Since(start) < 800*time.Millisecond {
				t.Errorf("%+v after %v, want a denial when the recall times out", d, time.Since(start))
			}
		})
		time.Sleep(100 * time.Millisecond)
		if d := mustCheck(t.Context(), t, l, "other"); !d.Allowed || time.Since(start) > 200*time.Millisecond {
			t.Errorf("a later check: %+v after %v", d, time.Since(start))
		}
		waiting.Wait()
	})
}

// An edge that gets a denial from a node's cache repeats it only for the rest of that denial's second.
func TestDenialIsCachedForOneSecondInAll(t *testing.T) {
	runOnCluster(t, waitingPolicies, func(t *testing.T, c *testcluster.Cluster) {
		first, second := c.NewEdge().Limiter("api"), c.NewEdge().Limiter("api")
		time.Sleep(time.Second) // Both edges find the leader.
		for range 11 {
			mustCheck(t.Context(), t, first, "k")
		}
		time.Sleep(700 * time.Millisecond)
		for i, want := range []edge.Source{edge.FromExchange, edge.FromRefusal, edge.FromExchange} {
			if d := mustCheck(t.Context(), t, second, "k"); d.Allowed || d.Source != want {
				t.Errorf("check %d: %+v, want a denial from %v", i, d, want)
			}
			time.Sleep(200 * time.Millisecond)
		}
	})
}
