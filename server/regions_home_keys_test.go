package server_test

import (
	"crypto/rand"
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// newHomeOfKey returns a root and its region, which is the home of the key "k" under the policy "plain". The key has used 5 units, of
// which the root knows 2.
func newHomeOfKey(t *testing.T) (root, eu *testcluster.Cluster) {
	root = testcluster.NewCluster(t, operatedPolicies, testcluster.WithNodes(3))
	eu = newFarRegion(root, "eu", testcluster.WithNodes(3))
	admitAt(t, eu.Nodes[0], "plain", 2)
	time.Sleep(time.Second)
	for _, n := range eu.Nodes {
		admitAt(t, n, "plain", 1)
	}
	return root, eu
}

func TestKeyStatusNamesHome(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root, eu := newHomeOfKey(t)
		time.Sleep(20 * time.Second)
		if s, err := eu.NewEdge().Keys().Get(t.Context(), "plain", "k"); s.Used != 5 || s.Home != (edge.KeyHome{Region: "eu"}) {
			t.Errorf("at the home: %+v, %v", s, err)
		}
		keys := root.NewEdge().Keys()
		s, err := keys.Get(t.Context(), "plain", "k")
		if s.Used != 2 || s.Home.Region != "eu" || s.Home.UsageAge.Truncate(5*time.Second) != 20*time.Second {
			t.Errorf("at the root: %+v, %v", s, err)
		}
	})
}

// The root knows of no usage of a delegated key once the window of the delegation has ended.
func TestListOfAllKeysHasDelegatedKeys(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root := testcluster.NewCluster(t, "version: 2\npolicies: {api: {limit: 100, period: 20s}}")
		admitAt(t, newFarRegion(root, "eu").Nodes[0], "api", 2)
		keys := tkcoordv1.NewKeysClient(root.Conn())
		req := &tkcoordv1.ListKeysRequest{Policy: "api", Selection: tkcoordv1.KeySelection_KEY_SELECTION_ALL}
		for _, pause := range []time.Duration{time.Second, 25 * time.Second} {
			time.Sleep(pause)
			res, err := keys.ListKeys(t.Context(), req)
			if len(res.GetKeys()) != 1 || res.Keys[0].Home.GetUsageAgeMs() < pause.Milliseconds()/2 {
				t.Errorf("after %v: %v, %v", pause, res, err)
			}
		}
	})
}

// limitChanges returns a request that gives the keys a limit under the policy "plain".
func limitChanges(limit int64, keys ...string) *tkcoordv1.SetKeysRequest {
	req := &tkcoordv1.SetKeysRequest{Policy: "plain"}
	for _, key := range keys {
		req.Changes = append(req.Changes, &tkcoordv1.KeyChange{Key: key, Record: &tkcoordv1.KeyRecord{Limit: &limit}})
	}
	return req
}

func TestChangeOfKeyWaitsForHome(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root, eu := newHomeOfKey(t)
		limiter := throttlekitv1.NewRateLimiterClient(eu.Conn())
		limit, toppedUp, used := int64(1000), int64(0), int64(5)
		wantAtHome := func(change string) {
			used++
			res, err := limiter.Check(t.Context(), &throttlekitv1.CheckRequest{Policy: "plain", Key: "k"})
			if want := limit + toppedUp - used; res.GetDecision().TrueRemaining() != want {
				t.Errorf("the check after %s: %v, %v, want %d remaining", change, res, err, want)
			}
		}
		for _, n := range root.Nodes {
			keys := tkcoordv1.NewKeysClient(n.Conn())
			for _, names := range [][]string{{"k"}, {"other", "k"}} {
				limit -= 10
				res, err := keys.SetKeys(t.Context(), limitChanges(limit, names...))
				if err != nil || len(res.PendingHomes) > 0 || len(names) == 1 && res.Status.Used != used {
					t.Errorf("SetKeys(%q) at %s: %v, %v, want %d used", names, n.Name, res, err, used)
				}
				wantAtHome("SetKeys")
			}
			toppedUp += 7
			res, err := keys.TopUpKey(t.Context(), &tkcoordv1.TopUpKeyRequest{Policy: "plain", Key: "k", Amount: 7, Reference: rand.Text()})
			if err != nil || res.Status.Used != used || res.Status.Home.GetRegion() != "eu" || res.Status.Home.LacksChange {
				t.Errorf("TopUpKey at %s: %v, %v, want %d used", n.Name, res, err, used)
			}
			wantAtHome("TopUpKey")
		}
	})
}

func TestChangeOfKeyWithoutHome(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root, eu := newHomeOfKey(t)
		sdk, keys := root.NewEdge().Keys(), tkcoordv1.NewKeysClient(root.Conn())
		eu.Partition()
		if res, err := keys.SetKeys(t.Context(), limitChanges(8, "other", "k")); !slices.Equal(res.GetPendingHomes(), []string{"eu"}) {
			t.Errorf("SetKeys: %v, %v", res, err)
		}
		start := time.Now()
		res, err := keys.TopUpKey(t.Context(), &tkcoordv1.TopUpKeyRequest{Policy: "plain", Key: "k", Amount: 1, Reference: rand.Text()})
		if took := time.Since(start); !res.GetStatus().GetHome().GetLacksChange() || took > 100*time.Millisecond {
			t.Errorf("TopUpKey: %v, %v after %v, want no second wait", res, err, took)
		}
		_, refundErr := sdk.Refund(t.Context(), "plain", "k", 1, edge.RefundOptions{Now: true})
		for _, err := range []error{refundErr, sdk.Reset(t.Context(), "plain", "k")} {
			if !errors.Is(err, edge.ErrRefused) || reason.Of(err) != reason.HomeUnreachable {
				t.Errorf("a refund or a reset: %v", err)
			}
		}
		eu.Heal()
		time.Sleep(15 * time.Second)
		if got := admitAt(t, eu.Nodes[0], "plain", 10); got != 8+1-5 {
			t.Errorf("%d requests are admitted after the link has returned, want 4", got)
		}
	})
}

// A user who has left a failed region is denied after half of the limit, and the status must not claim otherwise.
func TestKeyStatusShowsSpentHalfOfRoot(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root, eu := newHomeOfKey(t)
		keys := root.NewEdge().Keys()
		eu.Partition()
		if got := remainingAt(t, root.Nodes[0], "plain"); got != 499 {
			t.Errorf("the root has admitted %d units, want 499", got)
		}
		s, err := keys.Get(t.Context(), "plain", "k")
		if s.Allowed || s.Reason != edge.ReasonLeasedElsewhere || !strings.Contains(s.Explanation, "has used its half") {
			t.Errorf("the status is %+v, %v", s, err)
		}
	})
}

// The counts cover all nodes of the region, and reach the root.
func TestRegionStatusShowsLocalShare(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root, eu := newHomeOfKey(t)
		get := func(c *testcluster.Cluster) *tkcoordv1.RegionsGetResponse {
			res, err := tkcoordv1.NewRegionsClient(c.Conn()).Get(t.Context(), &tkcoordv1.RegionsGetRequest{})
			if err != nil {
				t.Fatal(err)
			}
			return res
		}
		want := func(where string, got *tkcoordv1.RecentRequests, local, total int64) {
			if got.GetLocal() != local || got.GetTotal() != total {
				t.Errorf("%s: %v, want %d of %d requests", where, got, local, total)
			}
		}
		time.Sleep(5 * time.Second)
		want("at the root", get(root).Regions[0].RecentRequests, 3, 5)
		want("in the region", get(eu).Parent.RecentRequests, 3, 5)

		eu.Partition()
		time.Sleep(15 * time.Second)
		want("at the root, during a cut", get(root).Regions[0].RecentRequests, 0, 0)
		eu.Heal()
		root.Partition()
		time.Sleep(15 * time.Second)
		admitAt(t, eu.Nodes[1], "plain", 1)
		_, _ = throttlekitv1.NewRateLimiterClient(eu.Conn()).Check(t.Context(), &throttlekitv1.CheckRequest{Policy: "plain", Key: "new"})
		time.Sleep(35 * time.Second)
		want("in the region, during a cut", get(eu).Parent.RecentRequests, 1, 2)
	})
}

// The root knows of no usage in the current window, but the home may have some.
func TestPreviewCountsUsageAtHomes(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root := testcluster.NewCluster(t, "version: 2\npolicies: {api: {limit: 100, period: 1m}}")
		admitAt(t, newFarRegion(root, "eu").Nodes[0], "api", 2)
		time.Sleep(time.Minute)
		deletion := &tkcoordv1.PreviewPoliciesRequest{Delete: []string{"api"}}
		res, err := tkcoordv1.NewAdminClient(root.Conn()).PreviewPolicies(t.Context(), deletion)
		if e := res.GetEffects(); len(e) != 1 || e[0].Keys != 0 || e[0].DelegatedKeys != 1 || !e[0].NeedsConsent {
			t.Errorf("the plan is %v, %v", res, err)
		}
	})
}

func TestRecoveredRootNamesAwaitedRegions(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root, eu := newHomeOfKey(t)
		eu.Partition()
		root.Restore(root.Backup())
		for _, isAwaited := range []bool{true, false} {
			time.Sleep(20 * time.Second)
			report := root.Leader().Server().Services().Health()
			res, err := tkcoordv1.NewRegionsClient(root.Conn()).Get(t.Context(), &tkcoordv1.RegionsGetRequest{})
			if err != nil || res.Regions[0].MayHoldLostKeys != isAwaited || report.Has(health.RegionAwaited) != isAwaited {
				t.Errorf("got %v, %v and the conditions %v, want awaited = %v", res, err, report, isAwaited)
			}
			eu.Heal()
		}
	})
}

func TestKeyUnderPoliciesOfRootAndRegion(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root := testcluster.NewCluster(t, `version: 2
policies:
  api: {limit: 100, period: 1h, plans: {pro: {limit: 200}}, windows: {day: {limit: 500, period: 1d}}}
  unused: {limit: 100, period: 1h}`)
		eu, ctx := newFarRegion(root, "eu"), t.Context()
		eu.ApplyPolicies("version: 2\npolicies: {local: {limit: 7, period: 1h}}")
		record := edge.KeyRecord{Plan: "pro", Windows: map[string]edge.WindowException{"day": {Limit: 300}}}
		if err := root.NewEdge().Keys().Set(ctx, "api", "k", record); err != nil {
			t.Fatal(err)
		}
		admitAt(t, eu.Nodes[0], "api", 2)
		time.Sleep(time.Second)
		keys := eu.NewEdge().Keys()
		block := edge.KeyRecord{Blocked: true}
		_, err := keys.Apply(ctx, "local", edge.KeyChange{Key: "k", Record: block}, edge.KeyChange{Policy: "api", Key: "k", Record: block})
		if err == nil || !strings.Contains(err.Error(), "cannot change both") {
			t.Errorf("a change in both clusters: %v", err)
		}
		all, err := keys.LookUp(ctx, "k")
		if err != nil || len(all) != 3 || !all[0].Known || all[1].Known || all[2].Known {
			t.Fatalf("got %+v, %v, want a key that only api knows", all, err)
		}
		root.Partition()
		all, err = keys.LookUp(ctx, "k")
		if !errors.Is(err, edge.ErrUnavailable) || len(all) != 2 || all[0].Remaining != 198 || all[0].Windows["day"].Remaining != 298 {
			t.Errorf("without the root: got %+v, %v, want the key at home and under the local policy", all, err)
		}
	})
}
