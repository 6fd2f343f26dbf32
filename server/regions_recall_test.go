//go:build slow

package server_test

import (
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// sendSteadily sends n requests for the key k of the policy p, 100 in a second. It counts those that were admitted, and those
// that took at least the time slow.
func sendSteadily(t *testing.T, e *edge.Edge, n int, slow time.Duration) (admitted, waited int64) {
	var admissions, waits atomic.Int64
	var calls sync.WaitGroup
	for range n {
		calls.Go(func() {
			start := time.Now()
			if d, err := e.Limiter("p").Check(t.Context(), "k", 1); err == nil && d.Allowed {
				admissions.Add(1)
			}
			if time.Since(start) >= slow {
				waits.Add(1)
			}
		})
		time.Sleep(10 * time.Millisecond)
	}
	calls.Wait()
	return admissions.Load(), waits.Load()
}

// The root recalls a key of which a killed edge in a region has credits. The region used to get no more credits of that key
// until those of the edge were written off.
func TestRegionLeasesAfterAnEdgeIsKilled(t *testing.T) {
	t.Parallel()
	const limit, roundTrip = 100_000, 40 * time.Millisecond
	for name, settings := range map[string]string{
		"month":   "period: month, fleetLeases: true",
		"leasing": "period: 30m, leasing: {}",
		"fair":    "period: 30m, fairShare: true",
		"pending": "period: 1000h, strategy: gcra",
	} {
		for depth := 1; depth <= 2; depth++ {
			t.Run(fmt.Sprint(name, "/depth=", depth), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					root := testcluster.NewCluster(t, fmt.Sprintf("version: 2\npolicies: {p: {limit: %d, %s}}", limit, settings))
					region := root
					for i := range depth {
						region = region.NewRegion(fmt.Sprint("level", i), testcluster.WithRoundTrip(roundTrip))
					}
					time.Sleep(time.Second)
					killed, survivor, atRoot := region.NewEdge(), region.NewEdge(), root.NewEdge()
					left := int64(limit)
					send := func(e *edge.Edge, n int) (waited int64) {
						admitted, waited := sendSteadily(t, e, n, roundTrip)
						if admitted != int64(n) {
							t.Errorf("%d of %d requests within the limit were admitted", admitted, n)
						}
						left -= admitted
						return waited
					}
					// A request for all that is left needs the credits of the killed edge too.
					recall := func() time.Duration {
						d, took := timedCheck(t, atRoot, "p", "k", left)
						if d.Reason != edge.ReasonLeasedElsewhere {
							t.Fatalf("a request for the remaining %d got %+v, want LEASED_ELSEWHERE", left, d)
						}
						return took
					}
					send(survivor, 300)
					send(killed, 300)
					killed.Abandon()
					recall()
					if name == "month" {
						send(survivor, 300) // The key has to become busy again at this edge.
					}
					send(survivor, 200) // Each region and the edge pause after a refused lease request.
					if waited := send(survivor, 100); waited > 20 {
						t.Errorf("%d of 100 requests waited for the root", waited)
					}
					if name == "pending" {
						return // The lease of the killed edge is about to expire, and its credits are then charged.
					}

					if took := recall(); took >= time.Second {
						t.Errorf("the second recall took %v, so it waited for the killed edge again", took)
					}
					send(survivor, 200)
					if waited := send(survivor, 100); waited > 20 {
						t.Errorf("after the second recall, %d of 100 requests waited for the root", waited)
					}
					// The region's new credits can be recalled. The killed edge had no more than the 300 that it had admitted.
					if d, _ := timedCheck(t, atRoot, "p", "k", left-300); !d.Allowed {
						t.Errorf("a request that does not need the credits of the killed edge got %+v", d)
					}
					if admitted, _ := sendSteadily(t, survivor, 310, roundTrip); admitted > 300 {
						t.Errorf("%d requests were admitted, although only 300 were left", admitted)
					}
				})
			})
		}
	}
}
