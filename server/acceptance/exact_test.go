//go:build slow

package acceptance

import (
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/policy"
)

// A policy gets a balance while its keys are leased by edges and nodes, are in a region's escrow, or have a home. Each key then
// spends exactly its allowance and its credits, in that order. A region that is cut off delays the draws of its keys until it is back.
func TestPolicyInUseGetsABalance(t *testing.T) {
	t.Parallel()
	const limit, credits = 100_000, 5000
	file := func(keys string) string {
		return policyFile(map[string]string{"p": fmt.Sprint("period: month, limit: ", limit, keys), "credits": "limit: 0, period: never"})
	}
	for _, isCut := range []bool{false, true} {
		t.Run(fmt.Sprint("cut=", isCut), func(t *testing.T) {
			runOnCluster(t, file(", fleetLeases: true"), func(t *testing.T, root *testcluster.Cluster) {
				eu, keys, atRoot := newFarRegion(root, "eu"), root.NewEdge().Keys(), chargeClient(root, 0, true)
				accounts := []*account{
					{policy: "p", key: "home", clients: sdk.newClients(eu, 1)},
					{policy: "p", key: "escrow", clients: sdk.newClients(eu, 1)},
					{policy: "p", key: "edges", clients: sdk.newClients(root, 2)},
					{policy: "p", key: "nodes", clients: httpCheck.newClients(root, 3)},
				}
				var all sync.WaitGroup
				for i, a := range accounts {
					must(t, keys.TopUp(t.Context(), "credits", a.key, credits, "payment"))
					pause := 5 * time.Millisecond
					if i == 0 {
						pause = 300 * time.Millisecond
					}
					all.Go(func() { a.send(t, 1, pause, 9*time.Second) })
				}
				all.Wait()
				for _, a := range accounts {
					if s := a.status(t, keys); s.Leased == 0 && s.Home.Region == "" {
						t.Fatalf("%s has no credits elsewhere: %+v", a.key, s)
					}
				}
				// crossLimit sends a request of which the balance must pay one unit.
				crossLimit := func(a *account) edge.Decision {
					d, err := atRoot(t.Context(), "p", a.key, limit-a.admitted.Load()+1)
					must(t, err)
					return d
				}
				if isCut {
					eu.PartitionFromParent()
				}
				// ApplyPolicies would wait for the region.
				changed, err := policy.Parse("", []byte(file(", then: credits, journal: true")))
				must(t, err)
				_, err = root.Leader().Server().Node().Propose(t.Context(), fsm.Policies{Put: changed.Policies})
				must(t, err)
				if isCut {
					for _, wait := range []time.Duration{0, untilSessionsEnd} {
						time.Sleep(wait)
						for _, a := range accounts[:2] {
							if d := crossLimit(a); d.Reason != edge.ReasonLeasedElsewhere || a.status(t, keys).Balance != credits {
								t.Errorf("%s after %v of the cut: %+v, %+v", a.key, wait, d, a.status(t, keys))
							}
						}
					}
					eu.Heal()
					time.Sleep(time.Minute)
				}
				for _, a := range accounts {
					d, s := crossLimit(a), a.status(t, keys)
					if !d.Allowed || d.Remaining != credits-1 || s.Used != limit || s.Drawn != 1 || s.Leased != 0 {
						t.Errorf("%s: %+v, %+v, want the whole allowance and one credit spent", a.key, d, s)
					}
				}
			})
		})
	}
}
