package server_test

import (
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/policy"
)

// withSource returns a policy file with the source api and the policy exports, which has the given keys.
func withSource(exports string) string {
	return "version: 2\npolicies:\n  api: {limit: 10, period: 1h, plans: {pro: {limit: 100}}}\n  exports: {" + exports + "}\n"
}

var (
	upgradeOfKey = &tkcoordv1.KeyChange{Key: "k", Record: &tkcoordv1.KeyRecord{Plan: "pro"}}
	blockOfKey   = &tkcoordv1.KeyChange{Key: "k", Record: &tkcoordv1.KeyRecord{Blocked: true}}
)

func TestBlockUnderTheSourceRecallsLeases(t *testing.T) {
	t.Parallel()
	for _, strategy := range []string{"fixedWindow", "gcra"} {
		synctest.Test(t, func(outer *testing.T) {
			policies := withSource("limit: 1000000, period: 1h, plansFrom: api, strategy: " + strategy)
			t := newKeysAPITest(outer, testcluster.NewCluster(outer, policies))
			worker := t.cluster.NewEdge().Limiter("exports")
			admitted := func() (n int) {
				for range 400 {
					time.Sleep(5 * time.Millisecond)
					if worker.Allow(t.Context(), "k", 1) {
						n++
					}
				}
				return n
			}
			if n := admitted(); n != 400 || t.get("exports", "k").Leased == 0 {
				t.Fatalf("%s: %d requests were admitted, want all and a lease", strategy, n)
			}
			t.must(t.set(blockOfKey))
			if n := admitted(); n != 0 {
				t.Errorf("%s: %d requests were admitted after the block", strategy, n)
			}
			const explanation = "blocked without an end under the policy api"
			if s := t.get("exports", "k"); !strings.Contains(s.Explanation, explanation) || s.Record != nil {
				t.Errorf("got %v, want the explanation %q", s, explanation)
			}
			unblock := []*tkcoordv1.KeyChange{{Key: "k", Unblock: true}}
			res, err := t.keys.SetKeys(t.Context(), &tkcoordv1.SetKeysRequest{Policy: "exports", Changes: unblock})
			if !strings.Contains(strings.Join(res.GetWarnings(), ""), `blocked under "api": unblock it there`) {
				t.Errorf("got %v and %v, want a warning", res, err)
			}
			t.must(t.set(unblock...))
			if n := admitted(); n != 400 {
				t.Errorf("%s: %d requests were admitted after the end of the block", strategy, n)
			}
		})
	}
}

func TestUpgradeUnderTheSourceServesWaiters(t *testing.T) {
	t.Parallel()
	const sizes = "plansFrom: api, plans: {pro: {limit: 5}}"
	for definition, take := range map[string]func(*testing.T, *edge.Edge) error{
		"limit: 1, period: 1h, " + sizes: func(t *testing.T, e *edge.Edge) error { return e.Limiter("exports").Wait(t.Context(), "k", 1) },
		"concurrency: {limit: 1, perKey: true}, " + sizes: func(t *testing.T, e *edge.Edge) error {
			permits, err := e.Semaphore("exports", edge.SemaphoreOptions{})
			if err == nil {
				_, err = permits.Acquire(t.Context(), "k", 1)
			}
			return err
		},
	} {
		synctest.Test(t, func(outer *testing.T) {
			t := newKeysAPITest(outer, testcluster.NewCluster(outer, withSource(definition)))
			e, start := t.cluster.NewEdge(), time.Now()
			t.must(nil, take(outer, e))
			time.AfterFunc(2*time.Second, func() { _, _ = t.set(upgradeOfKey) })
			if err := take(outer, e); err != nil || time.Since(start).Round(time.Second) != 2*time.Second {
				t.Errorf("%s: got %v after %v, want a turn at the upgrade", definition, err, time.Since(start))
			}
		})
	}
}

func TestUpgradeUnderTheSourceChangesAFairShare(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(outer *testing.T) {
		policies := withSource("limit: 400, period: 1h, fairShare: true, plansFrom: api, plans: {pro: {weight: 3}}")
		t := newKeysAPITest(outer, testcluster.NewCluster(outer, policies))
		for _, key := range []string{"k", "other"} {
			t.must(t.limiter.Check(t.Context(), &throttlekitv1.CheckRequest{Policy: "exports", Key: key}))
		}
		t.must(t.set(upgradeOfKey))
		if s := t.get("exports", "other"); s.Limit != 100 {
			t.Errorf("the other tenant has the share %d, want a quarter", s.Limit)
		}
	})
}

func TestHomeFollowsTheSource(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(outer *testing.T) {
		const exports = "limit: 1000, period: 1h, plans: {pro: {limit: 5000}}, plansFrom: "
		t := newKeysAPITest(outer, testcluster.NewCluster(outer, withSource(exports+"api")))
		eu := newFarRegion(t.cluster, "eu")
		wantAtHome := func(limit int64) {
			t.Helper()
			for range 3 {
				admitAt(outer, eu.Nodes[0], "exports", 2)
				time.Sleep(time.Second)
			}
			if s := newKeysAPITest(outer, eu).get("exports", "k"); s.Limit != limit || s.Home == nil || s.Home.UsageAgeMs != 0 {
				t.Fatalf("got %v, want the limit %d at the home", s, limit)
			}
		}
		wantAtHome(1000)
		t.must(t.set(upgradeOfKey))
		wantAtHome(5000)
		if s := newKeysAPITest(outer, eu).get("exports", "k"); s.SharedRecord.GetPlan() != "pro" || s.Record != nil {
			t.Errorf("the home shows %v", s)
		}
		for _, step := range []struct {
			source string
			limit  int64
		}{{"exports", 1000}, {"api", 5000}} {
			f, _ := policy.Parse("changed", []byte(withSource(exports+step.source)))
			t.must(t.cluster.Leader().Server().Node().Propose(t.Context(), fsm.Policies{Put: f.Policies}))
			wantAtHome(step.limit)
		}

		// The call returns only when the home has the block.
		t.must(t.set(blockOfKey))
		if n := admitAt(outer, eu.Nodes[0], "exports", 20); n != 0 {
			t.Errorf("the home has admitted %d requests after the block", n)
		}
		t.must(t.set(&tkcoordv1.KeyChange{Key: "k", Unblock: true}))
		wantAtHome(5000)
		eu.PartitionFromParent()
		if res, err := t.set(blockOfKey); !slices.Equal(res.GetPendingHomes(), []string{"eu"}) {
			t.Errorf("got %v, %v; want a pending home", res, err)
		}
	})
}

// Only the root has the records of its policies.
func TestLocalPolicyNeedsALocalSource(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		eu := testcluster.NewCluster(t, keysAPIPolicies).NewRegion("eu")
		f, _ := policy.Parse("local", []byte("policies: {videos: {limit: 5, period: day, plansFrom: api}}"))
		applied, err := eu.Leader().Server().Node().Propose(t.Context(), fsm.Policies{Put: f.Policies, Local: true})
		if err != nil || applied.Err == nil || !strings.Contains(applied.Err.Error(), "a local policy") {
			t.Errorf("got %+v, %v; want a refusal", applied, err)
		}
	})
}
