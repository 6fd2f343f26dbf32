//go:build slow

package acceptance

import (
	"sync"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// Three tenants that each ask for the whole limit get their shares by weight over two edge processes. No window exceeds the limit while
// an edge crashes, the leader crashes, and an edge is cut off, and the shares return afterwards.
func TestEdgeProcessesShareALimitThroughFaults(t *testing.T) {
	const limit, window = 1600, 4 * time.Second
	shares := map[string]int64{"a": 1000, "b": 400, "c": 200}
	policies := policyFile(map[string]string{
		"tenants": "limit: 1600, period: 4s, fairShare: true, patterns: {a: {weight: 5}, b: {weight: 2}, c: {weight: 1}}",
	})
	runOnCluster(t, policies, func(t *testing.T, c *testcluster.Cluster) {
		processes := []*testcluster.EdgeProcess{c.NewEdgeProcess(), c.NewEdgeProcess()}
		var requests []request
		for tenant := range shares {
			const cost, count = 4, limit / 4
			for i := range count {
				at := fairMargin + (window-2*fairMargin)*time.Duration(i)/count
				requests = append(requests, request{at: at, client: i, key: tenant, cost: cost})
			}
		}
		// play sends the requests of the next window, and injects a fault after a quarter of it. It returns what was admitted within it.
		play := func(fault func()) (admitted map[string]int64, total int64) {
			web := c.HTTPClient()
			clients := []client{webClient(web, processes[0].APIURL()), webClient(web, processes[1].APIURL())}
			now := c.Now()
			untilStart := window - time.Duration(now.UnixNano())%window
			time.Sleep(untilStart)
			admitted, end := map[string]int64{}, now.Add(untilStart+window)
			var mu sync.Mutex
			var callers sync.WaitGroup
			for _, r := range requests {
				callers.Go(func() {
					time.Sleep(r.at)
					d, err := clients[r.client%2](t.Context(), "tenants", r.key, r.cost)
					mu.Lock()
					defer mu.Unlock()
					if err == nil && d.Allowed && !d.ResetAt.After(end) { // A request that waits for a recall may get into the next window.
						admitted[r.key], total = admitted[r.key]+r.cost, total+r.cost
					}
				})
			}
			time.Sleep(window / 4)
			fault()
			callers.Wait()
			return admitted, total
		}
		expectShares := func(when string) {
			play(func() {}) // The cluster learns who is active.
			admitted, _ := play(func() {})
			for tenant, share := range shares {
				if got := admitted[tenant]; got < share*95/100 || got > share*105/100 {
					t.Errorf("%s, %s got %d, want %d", when, tenant, got, share)
				}
			}
		}
		expectShares("at the start")
		var leader *testcluster.Node
		for _, fault := range []struct {
			name         string
			inject, undo func()
		}{
			{"the crash of an edge", func() { processes[0].Kill() }, func() { processes[0] = c.NewEdgeProcess() }},
			{"the crash of the leader", func() { leader = c.Leader(); leader.Kill() }, func() { leader.Start() }},
			{"the cut of an edge", func() { processes[1].Isolate() }, c.Heal},
		} {
			if _, total := play(fault.inject); total > limit || total < limit/2 {
				t.Errorf("in the window of %s, %d were admitted under a limit of %d", fault.name, total, limit)
			}
			fault.undo()
			time.Sleep(time.Minute)
			expectShares("after " + fault.name)
		}
	})
}
