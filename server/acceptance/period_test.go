//go:build slow

package acceptance

import (
	"fmt"
	"maps"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// endOfJanuary is the end of the first month on virtual time.
var endOfJanuary = time.Date(2000, 2, 1, 0, 0, 0, 0, time.UTC)

// runBeforeEndOfMonth is like runOnCluster, and starts the cluster a minute before endOfJanuary.
func runBeforeEndOfMonth(t *testing.T, spec string, test func(*testing.T, *testcluster.Cluster)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		time.Sleep(time.Until(endOfJanuary) - time.Minute)
		test(t, testcluster.NewCluster(t, policyFile(map[string]string{"month": spec}), testcluster.WithNodes(3)))
	})
}

// admit makes n requests at the clients in turn, with a pause after each, and fails the test unless all are admitted.
func admit(t *testing.T, clients []client, key string, n int, pause time.Duration) {
	t.Helper()
	for i := range n {
		if d, err := clients[i%len(clients)](t.Context(), "month", key, 1); err != nil || !d.Allowed {
			t.Errorf("%s, request %d: %v, %v", key, i, d.Reason, err)
			return
		}
		time.Sleep(pause)
	}
}

// expectBill checks what a billing job reads about January.
func expectBill(t *testing.T, keys *edge.Keys, want map[string]int64) {
	t.Helper()
	got := make(map[string]int64)
	for s, err := range keys.List(t.Context(), "month", edge.KeyQuery{Select: edge.KeysWithPrevious}) {
		must(t, err)
		p := s.Previous
		if !p.Start.Equal(endOfJanuary.AddDate(0, -1, 0)) || !p.End.Equal(endOfJanuary) || p.Unreported != 0 || p.AwaitsHome {
			t.Errorf("%s: %+v, want the final usage in January", s.Key, p)
		}
		got[s.Key] = p.Used
	}
	if !maps.Equal(got, want) {
		t.Errorf("the bill is %v, and the clients have counted %v", got, want)
	}
}

func TestPreviousPeriodOfLeasedKeysIsExact(t *testing.T) {
	runBeforeEndOfMonth(t, "limit: 10000000, period: month, leasing: {}", func(t *testing.T, c *testcluster.Cluster) {
		edges, nodes, keys := sdk.newClients(c, 4), envoyRLS.newClients(c, 3), c.NewEdge().Keys()
		time.Sleep(time.Until(endOfJanuary) - 3*time.Second)
		var users sync.WaitGroup
		for key, clients := range map[string][]client{"stops": edges, "continues": edges, "at nodes": nodes} {
			users.Go(func() { admit(t, clients, key, 1000, 2*time.Millisecond) })
		}
		users.Wait()
		if s, err := keys.Get(t.Context(), "month", "stops"); err != nil || s.Used == 1000 || time.Now().After(endOfJanuary) {
			t.Fatalf("the test needs unreported usage before midnight: %+v, %v", s, err)
		}
		c.Partition()
		time.Sleep(10 * time.Second)
		c.Leader().Kill()
		c.Heal()
		time.Sleep(20 * time.Second)
		admit(t, edges, "continues", 100, time.Millisecond)
		expectBill(t, keys, map[string]int64{"stops": 1000, "continues": 1000, "at nodes": 1000})
	})
}

// An edge with an explicit batch keeps its credits while it is idle, and asks for none of the next window.
func TestIdleEdgeCompletesThePreviousPeriod(t *testing.T) {
	runBeforeEndOfMonth(t, "limit: 10000000, period: month, leasing: {}", func(t *testing.T, c *testcluster.Cluster) {
		e := c.NewEdge()
		must(t, e.Limiter("month").SetBatch(edge.Batch{Size: 100}))
		admit(t, []client{limiterClient(e)}, "ann", 7, time.Second)
		time.Sleep(time.Until(endOfJanuary) + 5*time.Second)
		expectBill(t, e.Keys(), map[string]int64{"ann": 7})
	})
}

func TestPreviousPeriodOfDelegatedKeysIsExact(t *testing.T) {
	for _, isCut := range []bool{false, true} {
		t.Run(fmt.Sprint("cut=", isCut), func(t *testing.T) {
			runBeforeEndOfMonth(t, "limit: 1000, period: month", func(t *testing.T, root *testcluster.Cluster) {
				testPreviousPeriodAtHome(t, root, isCut)
			})
		})
	}
}

func testPreviousPeriodAtHome(t *testing.T, root *testcluster.Cluster, isCut bool) {
	region := root.NewRegion("eu", testcluster.WithRoundTrip(rootRoundTrip))
	home, abroad := contractCheck.newClients(region, 1), contractCheck.newClients(root, 3)
	rootKeys, homeKeys := root.NewEdge().Keys(), region.NewEdge().Keys()
	want := map[string]int64{"idle": 2, "stops": 20, "continues": 20, "travels": 20}
	for key, n := range want {
		admit(t, home, key, int(n), 200*time.Millisecond)
	}
	if isCut {
		region.Partition()
	}
	admit(t, abroad, "travels", 3, 0)
	want["travels"] += 3

	time.Sleep(time.Until(endOfJanuary) + 2*time.Second)
	admit(t, abroad, "travels", 1, 0)
	if s, err := rootKeys.Get(t.Context(), "month", "stops"); err != nil || !s.Previous.AwaitsHome {
		t.Errorf("the root shows %+v, %v before the home's report", s.Previous, err)
	}
	if isCut {
		time.Sleep(2 * time.Minute)
		region.Heal()
		time.Sleep(30 * time.Second)
	}
	admit(t, home, "continues", 5, 0)
	time.Sleep(3 * time.Minute)
	expectBill(t, rootKeys, want)

	for key, n := range want {
		admit(t, home, key, 3, time.Second)
		if s, err := homeKeys.Get(t.Context(), "month", key); err != nil || s.Previous.Used != n || s.Home != (edge.KeyHome{Region: "eu"}) {
			t.Errorf("%s at its home %+v: %+v, %v, want %d", key, s.Home, s.Previous, err, n)
		}
	}
}

const subscriptionPolicy = "limit: 100, period: month, billingPeriods: true, plans: {pro: {limit: 150}}"

// subscribe passes on the event with which a key gets a plan for 30 days from start.
func subscribe(t *testing.T, keys *edge.Keys, key, plan string, start time.Time) error {
	record := edge.KeyRecord{Plan: plan, PeriodStart: start, PeriodEnd: start.AddDate(0, 0, 30)}
	_, err := keys.Apply(t.Context(), "month", edge.KeyChange{Key: key, Record: record, EventTime: start})
	return err
}

func TestOnePaymentBuysOneQuota(t *testing.T) {
	runBeforeEndOfMonth(t, subscriptionPolicy, func(t *testing.T, c *testcluster.Cluster) {
		keys, clients := c.NewEdge().Keys(), []client(nil)
		for _, a := range homeAPIs {
			clients = append(clients, a.newClients(c, 2)...)
		}
		drain(t, clients, "month", "ann")
		paidAt := time.Now()
		must(t, subscribe(t, keys, "ann", "pro", paidAt))
		time.Sleep(noticeDelay)
		if n, _ := drain(t, clients, "month", "ann"); n != 150 {
			t.Errorf("the payment has bought %d requests, want 150", n)
		}
		for _, n := range c.Nodes {
			n.RestartFromSnapshot()
		}
		time.Sleep(2 * time.Minute)
		must(t, subscribe(t, keys, "ann", "pro", paidAt))
		if n, _ := drain(t, clients, "month", "ann"); n != 0 {
			t.Errorf("%d more requests were admitted after the first of the month and a repeated event", n)
		}
	})
}

// The first period arrives while the key still has leases from before the policy had billing periods.
func TestNewPeriodOfABusyKeyCountsEachRequestOnce(t *testing.T) {
	const leased = "limit: 10000000, period: month, leasing: {}"
	runBeforeEndOfMonth(t, leased, func(t *testing.T, c *testcluster.Cluster) {
		keys, region := c.NewEdge().Keys(), c.NewRegion("eu", testcluster.WithRoundTrip(20*time.Millisecond))
		var users sync.WaitGroup
		for _, edges := range [][]client{sdk.newClients(c, 2), sdk.newClients(region, 2)} {
			users.Go(func() { admit(t, edges, "ann", 1000, 10*time.Millisecond) })
		}
		time.Sleep(4 * time.Second)
		if s, err := keys.Get(t.Context(), "month", "ann"); err != nil || len(s.Holders) != 3 {
			t.Errorf("the test needs two edges and the region as holders: %+v, %v", s.Holders, err)
		}
		c.ApplyPolicies(policyFile(map[string]string{"month": "limit: 10000000, period: month, billingPeriods: true, plans: {pro: {}}"}))
		paidAt := time.Now()
		if err := subscribe(t, keys, "ann", "pro", paidAt); err == nil || !strings.Contains(err.Error(), "still has leases") {
			t.Errorf("a period before the leases are back: %v", err)
		}
		time.Sleep(2 * time.Second)
		must(t, subscribe(t, keys, "ann", "pro", paidAt))
		users.Wait()
		time.Sleep(3 * time.Minute)
		s, err := keys.Get(t.Context(), "month", "ann")
		if err != nil || s.Used == 0 || s.Previous.Used == 0 || s.Used+s.Previous.Used != 2000 || s.Previous.Unreported != 0 {
			t.Errorf("2000 requests are counted as %d and %+v: %v", s.Used, s.Previous, err)
		}
	})
}
