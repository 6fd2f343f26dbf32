//go:build slow

package acceptance

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/server"
)

// Nodes lease the busy keys of a default policy for every API but that of ThrottleKit, and still admit exactly the limit.
func TestNodesLeaseBusyKeys(t *testing.T) {
	t.Parallel()
	const limit = 1500
	strictCharge := api{name: "strict Charge", atNodes: true, newClient: func(c *testcluster.Cluster, i int) client {
		return chargeClient(c, i, true)
	}}
	for _, tt := range []struct {
		api
		spec   string
		leases bool
	}{
		{httpCheck, "", true},
		{forwardAuth, "", true},
		{grpcCharge, "", true},
		{httpCheck, ", leasing: never", false},
		{strictCharge, "", false},
		{contractCheck, "", false},
		{contractCheck, ", leasing: {}", true},
	} {
		t.Run(tt.name+tt.spec, func(t *testing.T) {
			policies := policyFile(map[string]string{"p": fmt.Sprintf("strategy: fixedWindow, limit: %d, period: 1m%s", limit, tt.spec)})
			runOnCluster(t, policies, func(t *testing.T, c *testcluster.Cluster) {
				clients := tt.newClients(c, 3)
				sleepUntilMultiple(time.Minute)
				before := c.Leader().Server().Node().AppliedIndex()
				responses := send(t, clients, "p", roundRobin(limit+30, 1, 20*time.Second)(nil))
				entries := c.Leader().Server().Node().AppliedIndex() - before
				if tt.leases && entries > limit/3 || !tt.leases && entries < limit {
					t.Errorf("%d requests took %d log entries, want leases: %v", len(responses), entries, tt.leases)
				}
				estimates := 0
				for i, r := range responses {
					left := int64(max(0, limit-1-i))
					if r.Allowed != (i < limit) || r.Remaining < left || r.Remaining != left && !r.RemainingIsEstimate {
						t.Fatalf("request %d got %+v, and %d units are left", i, r.Decision, left)
					}
					if r.RemainingIsEstimate {
						estimates++
					}
				}
				if (estimates > 0) != tt.leases || responses[0].RemainingIsEstimate || responses[limit].RemainingIsEstimate {
					t.Errorf("%d decisions had estimates; the first was %+v, and the first denial %+v",
						estimates, responses[0], responses[limit])
				}
			})
		})
	}
}

// A decision of the owner is an estimate exactly while somebody holds credits of the key, whatever counts the key.
func TestOwnerKnowsWhenRemainingIsExact(t *testing.T) {
	specs := map[string]string{
		"window": "strategy: fixedWindow, limit: 100000, period: 10m",
		"gcra":   "strategy: gcra, limit: 100000, period: 10m",
		"fair":   "limit: 100000, period: 10m, fairShare: true",
	}
	runOnCluster(t, policyFile(specs), func(t *testing.T, c *testcluster.Cluster) {
		owner := checkClient(c, 0)
		sleepUntilMultiple(10 * time.Minute)
		for name := range specs {
			expect := func(when string, isEstimate bool) {
				t.Helper()
				if d, err := owner(t.Context(), name, "k", 1); err != nil || !d.Allowed || d.RemainingIsEstimate != isEstimate {
					t.Errorf("%s, %s: got %+v, %v, want an estimate: %v", name, when, d, err, isEstimate)
				}
			}
			expect("before a lease", false)
			e := c.NewEdge()
			send(t, []client{limiterClient(e)}, name, roundRobin(100, 1, time.Second)(nil))
			expect("during a lease", true)
			if err := e.Close(); err != nil {
				t.Fatal(err)
			}
			expect("after the lease", false)
		}
	})
}

// A holder is an edge or a node, with its ways of asking for a decision.
type holder struct {
	check client
	peek  func(ctx context.Context) (edge.Decision, error)
}

// newHolder returns an edge of c if node is negative, and otherwise that node of c. Its peeks are for the key k of the policy p.
func newHolder(c *testcluster.Cluster, node int) holder {
	if node < 0 {
		e := c.NewEdge()
		return holder{limiterClient(e), func(ctx context.Context) (edge.Decision, error) { return e.Limiter("p").Peek(ctx, "k") }}
	}
	web, url := c.HTTPClient(), c.Nodes[node].APIURL()+"/v1/peek"
	return holder{httpCheck.newClient(c, node), func(ctx context.Context) (edge.Decision, error) {
		return postJSON(ctx, web, url, `{"policy": "p", "key": "k"}`)
	}}
}

// Several holders use one key at different speeds, with cheap checks, expensive checks that miss the lease, checks that are
// denied, and peeks. Each holder makes one request at a time.
func TestEstimatesOfOneHolderNeverRise(t *testing.T) {
	t.Parallel()
	const limit = 20_000
	policies := policyFile(map[string]string{"p": fmt.Sprintf("strategy: fixedWindow, limit: %d, period: 1m", limit)})
	for seed := range testenv.Seeds(ifLong(8, 1)) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			runOnCluster(t, policies, func(t *testing.T, c *testcluster.Cluster) {
				region := c.NewRegion("eu", testcluster.WithRoundTrip(80*time.Millisecond))
				holders := []holder{
					newHolder(c, -1), newHolder(c, 1), newHolder(c, 2), newHolder(region, -1), newHolder(region, -1), newHolder(region, 0),
				}
				sleepUntilMultiple(time.Minute)
				end := time.Now().Add(15 * time.Second)
				var running sync.WaitGroup
				for i, h := range holders {
					running.Go(func() {
						if err := h.watchEstimates(t.Context(), rand.New(rand.NewPCG(seed, uint64(i))), limit, end); err != nil {
							t.Errorf("holder %d: %v", i, err)
						}
					})
				}
				running.Wait()
			})
		})
	}
}

// watchEstimates makes random requests until end. It fails if Remaining ever rises, or if no request was decided from a lease.
func (h holder) watchEstimates(ctx context.Context, r *rand.Rand, limit int64, end time.Time) error {
	previous, estimates := edge.Decision{Remaining: limit}, 0
	for time.Now().Before(end) {
		var d edge.Decision
		var err error
		switch n := r.IntN(100); {
		case n < 3:
			d, err = h.peek(ctx)
		case n < 6:
			d, err = h.check(ctx, "p", "k", limit)
		case n < 7:
			d, err = h.check(ctx, "p", "k", 300)
		default:
			d, err = h.check(ctx, "p", "k", 1)
		}
		if err != nil {
			return err
		}
		if d.Remaining > previous.Remaining {
			return fmt.Errorf("the decision %+v followed %+v", d, previous)
		}
		if d.RemainingIsEstimate {
			estimates++
		}
		previous = d
		time.Sleep(randomTime(r, 40*time.Millisecond))
	}
	if estimates == 0 {
		return fmt.Errorf("no decision had an estimate; the last was %+v", previous)
	}
	return nil
}

// The estimate of a holder follows a top-up, and a reservation that is settled for less than its estimate.
func TestEstimatesRiseAfterAdjustments(t *testing.T) {
	const limit = 100_000
	policies := policyFile(map[string]string{"p": fmt.Sprintf("strategy: fixedWindow, limit: %d, period: 10m", limit)})
	runOnCluster(t, policies, func(t *testing.T, c *testcluster.Cluster) {
		region := c.NewRegion("eu", testcluster.WithRoundTrip(80*time.Millisecond))
		holders, operator := []holder{newHolder(c, -1), newHolder(c, 1), newHolder(region, -1)}, c.NewEdge()
		sleepUntilMultiple(10 * time.Minute)
		left := int64(limit)
		expectEstimates := func(when string) {
			t.Helper()
			for i, h := range holders {
				if _, err := h.peek(t.Context()); err != nil {
					t.Fatal(err)
				}
				responses := send(t, []client{h.check}, "p", roundRobin(500, 1, 10*time.Second)(nil))
				left -= int64(len(responses))
				if last := responses[len(responses)-1]; last.Remaining < left || last.Remaining > left+1000 {
					t.Errorf("%s, holder %d shows %d, and %d units are left", when, i, last.Remaining, left)
				}
			}
		}
		expectEstimates("at first")
		r, err := edge.ReserveAll(t.Context(), edge.ReserveOptions{}, edge.Part{Limiter: operator.Limiter("p"), Key: "k", Cost: 50_000})
		if err != nil || !r.Allowed {
			t.Fatalf("reserve: got %+v, %v", r.Decision, err)
		}
		left -= 50_000
		expectEstimates("during the reservation")
		if err := r.Settle(t.Context(), 10); err != nil {
			t.Fatal(err)
		}
		left += 50_000 - 10
		expectEstimates("after the settlement")
		if err := operator.Keys().TopUp(t.Context(), "p", "k", 30_000, "payment"); err != nil {
			t.Fatal(err)
		}
		left += 30_000
		expectEstimates("after the top-up")
	})
}

// A node stops spending its credits when the limit of their policy is lowered, also if it has no listener for Envoy.
func TestLowerLimitReachesTheNodes(t *testing.T) {
	t.Parallel()
	policies := func(limit int) string {
		return policyFile(map[string]string{"p": fmt.Sprintf("strategy: fixedWindow, limit: %d, period: 10m", limit)})
	}
	synctest.Test(t, func(t *testing.T) {
		withoutEnvoy := testcluster.WithServerConfig(func(cfg *server.Config) { cfg.Envoy.Address = "" })
		c := testcluster.NewCluster(t, policies(1_000_000), testcluster.WithNodes(3), withoutEnvoy)
		clients := httpCheck.newClients(c, 3)
		sleepUntilMultiple(10 * time.Minute)
		send(t, clients, "p", roundRobin(900, 1, 3*time.Second)(nil))
		if n := countedInLog(c); n.LiveOutstanding <= 900 {
			t.Fatalf("the nodes hold no unspent credits: %+v", n)
		}
		c.ApplyPolicies(policies(100))
		time.Sleep(50 * time.Millisecond)
		if n := countAdmitted(send(t, clients, "p", roundRobin(30, 1, 100*time.Millisecond)(nil))); n != 0 {
			t.Errorf("%d requests were admitted after the limit was lowered", n)
		}
	})
}
