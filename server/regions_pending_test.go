package server_test

import (
	"cmp"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// An admittedRequest has the times of the request and of the response since the test began.
type admittedRequest struct{ from, to time.Duration }

// replayAdmissions reports whether one token bucket admits all requests, each at some instant
// between its request and its response. The bucket gets one token in each millisecond.
func replayAdmissions(all []admittedRequest, burst int) bool {
	slices.SortFunc(all, func(a, b admittedRequest) int { return cmp.Compare(a.from, b.from) })
	var deadlines []time.Duration // of the requests that wait for a token, earliest first
	for now, tokens := time.Duration(0), burst; len(all)+len(deadlines) > 0; now += time.Millisecond {
		for ; len(all) > 0 && all[0].from < now+time.Millisecond; all = all[1:] {
			i, _ := slices.BinarySearch(deadlines, all[0].to)
			deadlines = slices.Insert(deadlines, i, all[0].to)
		}
		n := min(tokens, len(deadlines))
		deadlines, tokens = deadlines[n:], min(tokens-n+1, burst)
		if len(deadlines) > 0 && deadlines[0] < now+time.Millisecond {
			return false
		}
	}
	return true
}

// Edges in two regions share a hot gcra key: below the limit, above it, and while one region is cut
// off.
func TestPendingUnitsInRegions(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const burst = 2000
		root := testcluster.NewCluster(t, regionPolicies+"  hot: {strategy: gcra, limit: 1000, period: 1s, burst: 2000}\n")
		us, eu := newFarRegion(root, "us"), newFarRegion(root, "eu")
		edges := []*edge.Edge{newWarmEdge(t, us), newWarmEdge(t, us), newWarmEdge(t, eu), newWarmEdge(t, eu)}
		var (
			mu         sync.Mutex
			admissions []admittedRequest
		)
		start := time.Now()
		// send makes n requests at each of the edges every 20 ms for the duration d, and counts the
		// responses.
		send := func(edges []*edge.Edge, n int, d time.Duration) (sent, allowed, near int) {
			var callers sync.WaitGroup
			for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(20 * time.Millisecond) {
				for i := range n * len(edges) {
					sent++
					callers.Go(func() {
						from := time.Since(start)
						decision, _ := edges[i%len(edges)].Limiter("hot").Check(t.Context(), "k", 1) // An error is a denial.
						mu.Lock()
						defer mu.Unlock()
						if to := time.Since(start); decision.Allowed {
							admissions, allowed = append(admissions, admittedRequest{from, to}), allowed+1
							if to-from < farRoundTrip {
								near++
							}
						}
					})
				}
			}
			callers.Wait()
			t.Logf("%d requests in %v: %d allowed, %d of them inside their region", sent, d, allowed, near)
			return sent, allowed, near
		}

		if sent, allowed, _ := send(edges, 3, 2*time.Second); allowed != sent {
			t.Error("want no denials below the limit while the regions earn their escrows")
		}
		if sent, allowed, near := send(edges, 3, 8*time.Second); allowed != sent || near < sent*9/10 {
			t.Error("want no denials below the limit, and 90% of the decisions inside the regions")
		}
		if _, allowed, _ := send(edges, 12, 3*time.Second); allowed < (burst+3000)*9/10 {
			t.Error("want nearly the burst and the whole rate under overload")
		}
		time.Sleep(3 * time.Second)
		if sent, allowed, near := send(edges, 2, 4*time.Second); allowed != sent || near < sent/2 {
			t.Error("want the regions to lease again after the overload")
		}

		eu.Partition()
		cutAt := time.Since(start)
		var other sync.WaitGroup
		other.Go(func() {
			if sent, allowed, _ := send(edges[:2], 1, 7*time.Second); allowed != sent {
				t.Error("want no denials in the region that is still connected")
			}
		})
		ttl := time.Duration(escrow.MaxPendingLease) * time.Millisecond
		for range 50 {
			if d, _ := edges[2].Limiter("hot").Check(t.Context(), "k", 1); d.Allowed && time.Since(start) > cutAt+ttl {
				t.Errorf("the region admits a request %v after it was cut off", time.Since(start)-cutAt)
			}
			time.Sleep(140 * time.Millisecond)
		}
		if e := escrowOf(eu, "hot", "k"); e.Granted > 0 && e.Free == 0 {
			t.Errorf("the region has run out of credits, so the test shows nothing about its deadline: %+v", e)
		}
		other.Wait()

		if !replayAdmissions(admissions, burst) {
			t.Error("a central limiter denies some of the admissions")
		}
		if replayAdmissions(admissions, burst*3/4) {
			t.Error("a smaller burst covers the admissions too")
		}
	})
}
