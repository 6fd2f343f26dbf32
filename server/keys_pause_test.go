package server_test

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/service"
)

func TestPauseRecallsLeases(t *testing.T) {
	t.Parallel()
	for _, strategy := range []string{"fixedWindow", "gcra"} {
		synctest.Test(t, func(outer *testing.T) {
			policies := "policies: {api: {limit: 1000000, period: 1h, strategy: " + strategy + "}}"
			t := newKeysAPITest(outer, testcluster.NewCluster(outer, policies))
			worker, other := t.cluster.NewEdge().Limiter("api"), t.cluster.NewEdge().Limiter("api")
			wantInTwoSeconds := func(want int) {
				t.Helper()
				got := 0
				for range 400 {
					time.Sleep(5 * time.Millisecond)
					if worker.Allow(t.Context(), "k", 1) {
						got++
					}
				}
				if got != want {
					t.Errorf("%s: %d requests were admitted, want %d", strategy, got, want)
				}
			}
			wantInTwoSeconds(400)
			if s := t.get("api", "k"); s.Leased == 0 {
				t.Fatalf("got %v, want a lease", s)
			}
			t.must(nil, other.Pause(t.Context(), "k", "3"))
			wantInTwoSeconds(0)
			time.Sleep(time.Second)
			wantInTwoSeconds(400)
		})
	}
}

func TestPauseOfAKeyAtHome(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(outer *testing.T) {
		root, eu := newHomeOfKey(outer)
		t, pause := newKeysAPITest(outer, root), &tkcoordv1.PauseKeyRequest{Policy: "plain", Key: "k", RetryAfter: "20"}
		if res, err := t.keys.PauseKey(t.Context(), pause); err != nil || len(res.PendingHomes) > 0 {
			t.Fatalf("got %v, %v", res, err)
		}
		for i := range 9 {
			if admitAt(outer, eu.Nodes[i%3], "plain", 2) != 0 {
				t.Fatalf("the home has admitted a request after %d s", i)
			}
			time.Sleep(time.Second)
		}
		for range 5 {
			time.Sleep(15 * time.Second)
			if admitAt(outer, eu.Nodes[0], "plain", 2) != 2 {
				t.Fatal("a request was denied after the pause")
			}
		}
		// The key is at home again.
		eu.PartitionFromParent()
		if res, err := t.keys.PauseKey(t.Context(), pause); !slices.Equal(res.GetPendingHomes(), []string{"eu"}) {
			t.Errorf("got %v, %v; want a pending home", res, err)
		}
	})
}

// An application pauses a key through a region that may not change keys. That leaves neither a key record nor an audit record.
func TestPauseThroughARegion(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(outer *testing.T) {
		root := newKeysAPITest(outer, testcluster.NewCluster(outer, keysAPIPolicies))
		t := newKeysAPITest(outer, root.cluster.NewRegion("eu", withSupportTokens(outer)))
		res, err := t.keys.PauseKey(t.asSupport("shop"), &tkcoordv1.PauseKeyRequest{Policy: "api", Key: "k", RetryAfter: "600"})
		t.must(res, err)
		t.wantAdmitted("api", "k", 0)
		if s := t.get("api", "k"); s.PausedUntilMs != res.PausedUntilMs || s.Record != nil || !strings.Contains(s.Explanation, "paused") {
			t.Errorf("got %v after %v", s, res)
		}
		if page, err := root.keys.ListKeys(t.Context(), &tkcoordv1.ListKeysRequest{Policy: "api"}); err != nil || len(page.Keys) > 0 {
			t.Errorf("got %v, %v; want no records", page, err)
		}
		root.wantAudited()
		t.wantAudited()
		root.wantAdmitted("api", "k", 0)
		t.must(root.set(&tkcoordv1.KeyChange{Key: "k", Unblock: true}))
		root.wantAdmitted("api", "k", 10)
	})
}

func TestPauseStopsPermits(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(outer *testing.T) {
		t := newKeysAPITest(outer, testcluster.NewCluster(outer, "policies: {jobs: {concurrency: {limit: 1, perKey: true}}}"))
		keys, edges := t.cluster.NewEdge().Keys(), tkcoordv1.NewEdgeClient(t.cluster.Conn())
		if err := keys.Pause(t.Context(), "jobs", "k", 2*time.Hour); !errors.Is(err, edge.ErrInvalid) {
			t.Errorf("got %v for two hours, want %v", err, edge.ErrInvalid)
		}
		t.must(nil, keys.Pause(t.Context(), "jobs", "k", time.Second))
		req := &tkcoordv1.AcquireRequest{Policy: "jobs", Key: "k", Ticket: make([]byte, 16), N: 1, TtlMs: 1000}
		for _, isPaused := range []bool{true, false} {
			if res, err := edges.Acquire(t.Context(), req); err != nil || res.Blocked != isPaused || (res.Token == 0) != isPaused {
				t.Errorf("got %v, %v; want blocked: %v", res, err, isPaused)
			}
			time.Sleep(2 * time.Second)
		}
	})
}

func TestPausedKeyDoesNotFailOpen(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(outer *testing.T) {
		failOpen := testcluster.WithServerConfig(func(cfg *server.Config) { cfg.Fail = service.FailOpen })
		t := newKeysAPITest(outer, testcluster.NewCluster(outer, keysAPIPolicies, testcluster.WithNodes(3), failOpen))
		t.must(t.keys.PauseKey(t.Context(), &tkcoordv1.PauseKeyRequest{Policy: "api", Key: "paused", RetryAfter: "600"}))
		t.cluster.Nodes[1].Kill()
		t.cluster.Nodes[2].Kill()
		time.Sleep(5 * time.Second)
		survivor := throttlekitv1.NewRateLimiterClient(t.cluster.Nodes[0].Conn())
		for key, want := range map[string]bool{"paused": false, "other": true} {
			res, err := survivor.Check(t.Context(), &throttlekitv1.CheckRequest{Policy: "api", Key: key})
			if err != nil || res.Decision.Allowed != want {
				t.Errorf("%s: got %v, %v", key, res, err)
			}
		}
	})
}
