//go:build slow

package acceptance

import (
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// The attempts come much faster than a cached denial expires.
func TestCutOffHomeBlocksAnAttacker(t *testing.T) {
	policies := policyFile(map[string]string{"api": "limit: 40, period: 1m, blockFor: 1h"})
	runOnNode(t, policies, func(t *testing.T, root *testcluster.Cluster) {
		eu := root.NewRegion("eu", testcluster.WithNodes(3), testcluster.WithRoundTrip(rootRoundTrip))
		apis := []api{sdk, sdkMeter, contractCheck, httpCheck, grpcCharge}
		var users sync.WaitGroup
		for i, a := range apis {
			clients := a.newClients(eu, 2)
			for _, attempts := range []int{40, 41} {
				users.Go(func() {
					key := fmt.Sprint(i, "-", attempts)
					new(experience).use(t, clients, "api", key, time.Second, 4*time.Second, 1)
					time.Sleep(20 * time.Second)
					for range 2 {
						sleepUntilMultiple(time.Minute)
						time.Sleep(5 * time.Second)
						for n := 1; n <= attempts; n++ {
							want := edge.ReasonNone
							if n > 40 {
								want = edge.ReasonBlocked
							} else if n > 20 {
								want = edge.ReasonLeasedElsewhere
							}
							if d, err := clients[n%len(clients)](t.Context(), "api", key, 1); err != nil || d.Reason != want {
								t.Errorf("%s: attempt %d got %+v, %v, want the reason %v", a.name, n, d, err, want)
								return
							}
							time.Sleep(20 * time.Millisecond)
						}
						if attempts > 40 {
							return
						}
					}
				})
			}
		}
		time.Sleep(10 * time.Second)
		root.Partition()
		users.Wait()
		root.Heal()
		time.Sleep(15 * time.Second)
		atRoot := contractCheck.newClient(root, 0)
		for i := range apis {
			for attempts, want := range map[int]edge.Reason{40: edge.ReasonNone, 41: edge.ReasonBlocked} {
				if d, err := atRoot(t.Context(), "api", fmt.Sprint(i, "-", attempts), 1); err != nil || d.Reason != want {
					t.Errorf("at the root, after %d attempts a minute: %+v, %v, want the reason %v", attempts, d, err, want)
				}
			}
		}
	})
}
