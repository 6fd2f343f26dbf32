//go:build slow

package server_test

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// One caller sends five times the capacity to a node. Another caller of the same node keeps its lock
// and its slot, and its checks are decided. The flood never gets the fail mode's admission.
func TestOverload(t *testing.T) {
	for name, target := range map[string]func(*testcluster.Cluster) *testcluster.Node{
		"leader":   (*testcluster.Cluster).Leader,
		"follower": followerOf,
		"region":   func(c *testcluster.Cluster) *testcluster.Node { return c.NewRegion("eu").Nodes[0] },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { testOverload(t, target(newSlowCluster(t)), name == "region") })
		})
	}
}

// testOverload floods a node of the root or of a region.
func testOverload(t *testing.T, node *testcluster.Node, inRegion bool) {
	const duration = 4 * time.Second
	// A renewal waits for at most two log entries: the entry in flight, and the entry that contains the renewal. A region may send
	// the renewal to a follower of its parent. The renewal then waits for a third entry if the region's exchanges occupy both of
	// the batches that the follower may have in flight.
	maxRenewal := 5 * slowSync
	if inRegion {
		maxRenewal += 2 * slowSync
	}
	flooder, other := throttlekitv1.NewRateLimiterClient(node.Conn()), throttlekitv1.NewRateLimiterClient(node.Conn())
	slot, err := other.Admit(t.Context(), &throttlekitv1.AdmitRequest{Policy: "pool"})
	if err != nil {
		t.Fatal(err)
	}
	var decided, shed atomic.Int64
	var callers sync.WaitGroup
	callers.Go(func() {
		req := &throttlekitv1.CheckManyRequest{Policy: "wide", Keys: make([]string, 4096)}
		repeat(t.Context(), 2*slowSync/5, duration, func(ctx context.Context) {
			res, err := flooder.CheckMany(ctx, req)
			switch {
			case reason.Of(err) == reason.Overloaded && reason.RetryDelay(err) > 0:
				shed.Add(1)
			case err != nil:
				t.Errorf("a call of the flood: %v", err)
			case res.Decisions[0].ResetAt != 0:
				decided.Add(1)
			case res.Decisions[0].Allowed:
				t.Error("a call of the flood was allowed without a decision")
			}
		})
	})
	callers.Go(func() {
		repeat(t.Context(), 250*time.Millisecond, duration, func(ctx context.Context) {
			begin := time.Now()
			res, err := other.Heartbeat(ctx, &throttlekitv1.HeartbeatRequest{LeaseIds: []string{slot.LeaseId}})
			if took := time.Since(begin); len(res.GetLiveIds()) != 1 || took > maxRenewal {
				t.Errorf("a heartbeat took %v and returned %v, %v", took, res, err)
			}
		})
	})
	if !inRegion { // The callers of a region are one caller to its parent.
		time.Sleep(duration / 2)
		repeat(t.Context(), 250*time.Millisecond, duration/2, func(ctx context.Context) {
			// The check waits for the calls that were admitted before it, whose number depends on the
			// order of goroutines, so only its deadline bounds its latency.
			res, err := other.Check(ctx, &throttlekitv1.CheckRequest{Policy: "wide", Key: "light"})
			if res.GetDecision().GetResetAt() == 0 {
				t.Errorf("a light caller's check returned %v, %v", res, err)
			}
		})
	}
	callers.Wait()
	if capacity := int64(duration / (2 * slowSync)); decided.Load() < capacity*6/10 || shed.Load() < 2*capacity {
		t.Errorf("%d calls of the flood were decided and %d were shed, with a capacity of %d", decided.Load(), shed.Load(), capacity)
	}
	time.Sleep(time.Second)
	if res, err := flooder.Check(t.Context(), &throttlekitv1.CheckRequest{Policy: "wide"}); res.GetDecision().GetResetAt() == 0 {
		t.Errorf("after the flood: %v, %v", res, err)
	}
}
