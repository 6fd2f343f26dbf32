package server_test

import (
	"context"
	"flag"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

var long = flag.Bool("long", false, "run TestWindowStartInARegion with 40,000 users, and TestReplaceAllPolicies with 10,000 policies")

const (
	farRoundTrip = 150 * time.Millisecond
	// oneRoundTrip is the time in which a request that needs the root must be decided.
	oneRoundTrip = farRoundTrip + 20*time.Millisecond
)

const regionPolicies = `
version: 2
policies:
  users: {strategy: fixedWindow, limit: 1000, period: 30s, leasing: {}, fleetLeases: true, failOpen: false}
  plain: {strategy: fixedWindow, limit: 1000, period: 1h}
  hourly: {strategy: fixedWindow, limit: 1000, period: 1h, leasing: {}, fleetLeases: true, failOpen: false}
  busy: {strategy: fixedWindow, limit: 100000, period: 10s, leasing: {}, fleetLeases: true, failOpen: false}
  busy-plain: {strategy: fixedWindow, limit: 100000, period: 10s}
  fair: {limit: 1000, period: 1h, fairShare: true}
  tokens: {limit: 1000, period: 1h, overdraft: true}
`

func newFarRegion(parent *testcluster.Cluster, name string, opts ...testcluster.Option) *testcluster.Cluster {
	region := parent.NewRegion(name, append(opts, testcluster.WithRoundTrip(farRoundTrip))...)
	time.Sleep(time.Second) // The region opens its streams.
	return region
}

// newWarmEdge returns an edge that has learned the epochs of its sequence, which takes a round trip.
func newWarmEdge(t *testing.T, region *testcluster.Cluster) *edge.Edge {
	t.Helper()
	e := region.NewEdge()
	// The key is new, so that it has no home and the root decides it.
	if _, err := e.Limiter("plain").Check(t.Context(), fmt.Sprintf("warm-up-%p", e), 1); err != nil {
		t.Fatal(err)
	}
	return e
}

// timedCheck makes a check or a debit, and returns how long it took.
func timedCheck(t *testing.T, e *edge.Edge, policy, key string, cost int64) (d edge.Decision, took time.Duration) {
	start := time.Now()
	var err error
	if policy == "tokens" {
		d, err = e.Meter(policy).Check(t.Context(), key, cost)
	} else {
		d, err = e.Limiter(policy).Check(t.Context(), key, cost)
	}
	if err != nil {
		t.Errorf("%s/%.20s: %v", policy, key, err)
	}
	return d, time.Since(start)
}

func escrowOf(region *testcluster.Cluster, policy, key string) (e fsm.EscrowState) {
	region.Leader().Server().Node().Replica().Query(func(m *fsm.Machine) { e = m.Escrow(policy, key) })
	return e
}

func TestFirstRequestTakesOneRoundTrip(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		region := newFarRegion(testcluster.NewCluster(t, regionPolicies), "eu", testcluster.WithNodes(3))
		e := newWarmEdge(t, region)
		for _, policy := range []string{"plain", "hourly", "fair", "tokens"} {
			for remaining := int64(999); remaining > 996; remaining-- {
				if d, took := timedCheck(t, e, policy, "sdk", 1); !d.Allowed || d.Remaining != remaining || took > oneRoundTrip {
					t.Errorf("%s: %+v after %v, want %d remaining after one round trip", policy, d, took, remaining)
				}
			}
		}
		for _, n := range region.Nodes {
			client := throttlekitv1.NewRateLimiterClient(n.Conn())
			for _, policy := range []string{"plain", "hourly"} {
				start := time.Now()
				res, err := client.Check(t.Context(), &throttlekitv1.CheckRequest{Policy: policy, Key: n.Name})
				if took := time.Since(start); res.GetDecision().TrueRemaining() != 999 || took > oneRoundTrip {
					t.Errorf("%s at %s: %v, %v after %v, want 999 remaining after one round trip", policy, n.Name, res, err, took)
				}
			}
		}
	})
}

// Each user sends a request every 2 s, which is 1.5% of the limit, while a window ends.
func TestWindowStartInARegion(t *testing.T) {
	t.Parallel()
	users := 1000
	if *long {
		users = 40_000
	}
	synctest.Test(t, func(t *testing.T) {
		region := newFarRegion(testcluster.NewCluster(t, regionPolicies), "eu")
		var edges [4]*edge.Edge
		for i := range edges {
			edges[i] = newWarmEdge(t, region)
		}
		time.Sleep(time.Until(time.Now().Truncate(30 * time.Second).Add(28 * time.Second)))
		const tick = 10 * time.Millisecond
		var callers sync.WaitGroup
		var lost, late atomic.Int64
		sent := 0
		for range 5 * time.Second / tick {
			for range users / int(2*time.Second/tick) {
				limiter, key := edges[(sent+sent/users)%len(edges)].Limiter("users"), fmt.Sprintf("%036d", sent%users)
				sent++
				callers.Go(func() {
					start := time.Now()
					if d, err := limiter.Check(t.Context(), key, 1); err != nil || !d.Allowed {
						lost.Add(1)
					} else if time.Since(start) > oneRoundTrip {
						late.Add(1)
					}
				})
			}
			time.Sleep(tick)
		}
		callers.Wait()
		records := 0
		region.Leader().Server().Node().Replica().Query(func(m *fsm.Machine) { records, _ = m.Sizes() })
		if lost.Load() > 0 || late.Load() > 0 || records > 0 {
			t.Errorf("of %d requests, %d were lost and %d took more than a round trip; the region keeps %d records",
				sent, lost.Load(), late.Load(), records)
		}
	})
}

// Package federation tests a flood that fills the link.
func TestFloodOfNewKeysInARegion(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		region := newFarRegion(testcluster.NewCluster(t, regionPolicies), "eu")
		flooder, victim := newWarmEdge(t, region), newWarmEdge(t, region)
		var callers sync.WaitGroup
		for i := range 20 {
			for n := range 150 {
				key := fmt.Sprint(i, "/", n, strings.Repeat("x", 1000))
				if n%2 == 0 {
					callers.Go(func() { timedCheck(t, flooder, "users", key, 1) })
				} else {
					flooder.Limiter("users").TryAllow(key, 1)
				}
			}
			callers.Go(func() {
				// Each key is new, so that it has no home and its request shares the link with the flood.
				if d, took := timedCheck(t, victim, "hourly", fmt.Sprint(i), 1); !d.Allowed || took > oneRoundTrip {
					t.Errorf("the victim got %+v after %v", d, took)
				}
			})
			time.Sleep(50 * time.Millisecond)
		}
		callers.Wait()
	})
}

func TestBusyKeyIsDecidedInTheRegion(t *testing.T) {
	t.Parallel()
	for _, policy := range []string{"busy", "busy-plain"} {
		t.Run(policy, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				region := newFarRegion(testcluster.NewCluster(t, regionPolicies), "eu")
				edges := []*edge.Edge{newWarmEdge(t, region), newWarmEdge(t, region), newWarmEdge(t, region)}
				time.Sleep(time.Until(time.Now().Truncate(10 * time.Second).Add(15 * time.Second)))
				var callers sync.WaitGroup
				var far atomic.Int64
				const warmUp, requests = 1500, 3000 // 5 s and 10 s
				for i := range warmUp + requests {
					callers.Go(func() {
						d, took := timedCheck(t, edges[i%len(edges)], policy, "k", 1)
						if !d.Allowed {
							t.Errorf("request %d: %+v", i, d)
						} else if i >= warmUp && took >= farRoundTrip {
							far.Add(1)
						}
					})
					if i%len(edges) == 0 {
						time.Sleep(10 * time.Millisecond)
					}
				}
				callers.Wait()
				t.Logf("%d of %d requests went to the root", far.Load(), requests)
				if far.Load() > requests/20 {
					t.Error("want at most 5%, which includes the first round trips of a window")
				}
			})
		})
	}
}

// A user is busy in one region, then in a region two levels down, and then in both.
func TestUserMovesBetweenRegions(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root := testcluster.NewCluster(t, regionPolicies)
		us, paris := newFarRegion(root, "us"), newFarRegion(newFarRegion(root, "eu"), "paris")
		edges := []*edge.Edge{newWarmEdge(t, paris), newWarmEdge(t, us)}
		for _, policy := range []string{"plain", "hourly", "fair", "tokens"} {
			var callers sync.WaitGroup
			send := func(at int, cost int64) {
				callers.Go(func() {
					if d, took := timedCheck(t, edges[at], policy, "k", cost); !d.Allowed {
						t.Errorf("%s: a cost of %d at edge %d: %+v after %v", policy, cost, at, d, took)
					}
				})
				time.Sleep(8 * time.Millisecond)
			}
			for range 600 { // The key first gets a home, and an escrow only after about three seconds.
				send(0, 1)
			}
			callers.Wait()
			if e := escrowOf(paris, policy, "k"); e.Unspent() == 0 {
				t.Errorf("%s: paris holds nothing that could be recalled: %+v", policy, e)
			}
			send(1, 350)
			callers.Wait()
			for i := range 50 {
				send(i%2, 1)
			}
			callers.Wait()
			for _, e := range edges {
				if d, _ := timedCheck(t, e, policy, "k", 1); d.Reason != edge.ReasonLimit {
					t.Errorf("%s: request 1001: %+v, want the reason LIMIT", policy, d)
				}
			}
		}
	})
}

// A region that is cut off cannot answer a recall, and does not know whether the limit is used up.
func TestRegionIsCutOff(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root := testcluster.NewCluster(t, regionPolicies)
		us, eu := newFarRegion(root, "us"), newFarRegion(root, "eu")
		check := func(c *testcluster.Cluster, timeout time.Duration, cost int64) (*throttlekitv1.Decision, time.Duration) {
			ctx, cancel := context.WithTimeout(t.Context(), timeout)
			defer cancel()
			start := time.Now()
			req := &throttlekitv1.CheckRequest{Policy: "fair", Key: "k", Cost: cost}
			res, err := throttlekitv1.NewRateLimiterClient(c.Conn()).Check(ctx, req)
			if err != nil {
				t.Errorf("a cost of %d: %v", cost, err)
			}
			return res.GetDecision(), time.Since(start)
		}
		for range 40 {
			check(eu, time.Second, 1)
		}
		eu.Partition()
		var parked sync.WaitGroup
		parked.Go(func() {
			if d, _ := check(us, 600*time.Millisecond, 960); d.GetReason() != throttlekitv1.Reason_REASON_LEASED_ELSEWHERE {
				t.Errorf("a check that cannot wait for the recall: %v, want LEASED_ELSEWHERE before its deadline", d)
			}
		})
		time.Sleep(10 * time.Millisecond)
		if d, took := check(us, time.Second, 1); !d.GetAllowed() || took > oneRoundTrip {
			t.Errorf("a check behind the parked one: %v after %v", d, took)
		}
		parked.Wait()
		root.Heal()

		root.Partition()
		time.Sleep(6 * time.Second)
		d, took := check(us, time.Second, 1)
		if d.GetReason() != throttlekitv1.Reason_REASON_UNAVAILABLE || d.TrueRetryAfterMs() > 1000 || took >= farRoundTrip {
			t.Errorf("without the root: %v after %v, want UNAVAILABLE at once, with a short retry time", d, took)
		}
	})
}

// A stack with policies of the region and of the root charges neither side if the other denies.
func TestMixedStackInARegion(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root := testcluster.NewCluster(t, regionPolicies)
		region := root.NewRegion("eu")
		region.ApplyPolicies("version: 2\npolicies: {own: {strategy: fixedWindow, limit: 1000, period: 1h}}")
		client := throttlekitv1.NewRateLimiterClient(region.Conn())
		for i, step := range []struct {
			id             string
			ofRoot, ofOwn  int64
			allowed        bool
			atRoot, atHome int64
		}{
			{"a", 600, 100, true, 600, 100}, {"a", 600, 100, true, 600, 100}, {"", 600, 1, false, 600, 100}, {"", 1, 901, false, 600, 100},
			{"", 400, 900, true, 1000, 1000},
		} {
			res, err := client.Check(t.Context(), &throttlekitv1.CheckRequest{
				Policy: "plain", Key: "k", Cost: step.ofRoot, IdempotencyKey: step.id,
				Also: []*throttlekitv1.Part{{Policy: "own", Key: "k", Cost: step.ofOwn}},
			})
			atRoot, atHome := charged(t, root, "plain"), charged(t, region, "own")
			if err != nil || res.Decision.Allowed != step.allowed || atRoot != step.atRoot || atHome != step.atHome {
				t.Errorf("step %d: %v, %v, with %d and %d charged; want %+v", i, res, err, atRoot, atHome, step)
			}
		}
	})
}
