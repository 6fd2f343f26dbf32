package server_test

import (
	"context"
	"maps"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// countByLabel returns the sum of a counter over all nodes, for each value of one of its labels.
func countByLabel(t *testing.T, cluster *testcluster.Cluster, counter, label string) map[string]int {
	t.Helper()
	sums := make(map[string]int)
	for _, n := range cluster.Nodes {
		families, err := n.Server().Gatherer().Gather()
		if err != nil {
			t.Fatal(err)
		}
		for _, f := range families {
			for _, m := range f.Metric {
				for _, l := range m.Label {
					if f.GetName() == counter && l.GetName() == label {
						sums[l.GetValue()] += int(m.Counter.GetValue())
					}
				}
			}
		}
	}
	return sums
}

// Each refusal is counted once under its reason, whether the log, a node's cache, an edge's cache or a
// fail policy made it. Requests that nobody decided do not count as denied.
func TestRefusalsAreCountedOnce(t *testing.T) {
	t.Parallel()
	runDenialTest(t, limitsOfTen["fixedWindow"], spendByCheck, func(t *denialTest) {
		t.spend("cached", 10)
		// The node has cached the denial of a cost of 1 when the cost of 11 arrives.
		for _, cost := range []int64{1, 1, 2, 11, 11, 1} {
			t.spend("cached", cost)
		}
		e := t.cluster.NewEdge()
		for range 5 {
			if d, err := e.Limiter("cached").Check(t.Context(), "k", 1); err != nil || d.Allowed {
				t.Fatalf("got %+v, %v; want a denial", d, err)
			}
		}
		t.cluster.Partition()
		if d, err := e.Limiter("cached").Check(t.Context(), "other", 1); err == nil || !d.Reason.Undecided() {
			t.Errorf("during an outage, the edge got %+v, %v", d, err)
		}
		t.cluster.Heal()
		time.Sleep(10 * time.Second)
		if err := e.Close(); err != nil {
			t.Fatal(err)
		}
		want := map[string]int{"LIMIT": 4 + 5, "TOO_LARGE": 2, "UNAVAILABLE": 1}
		if got := countByLabel(t.T, t.cluster, "tkcoord_refusals_total", "reason"); !maps.Equal(got, want) {
			t.Errorf("the refusals are %v, want %v", got, want)
		}
		if got := countByLabel(t.T, t.cluster, "tkcoord_decisions_total", "allowed")["false"]; got != 11 {
			t.Errorf("%d requests count as denied, want 11", got)
		}
	})
}

// A node without a quorum says that it could not decide, and when to try again.
func TestFailModeHasAReason(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cluster := testcluster.NewCluster(t, denialPolicies(limitsOfTen["gcra"]), testcluster.WithNodes(3))
		cluster.Nodes[1].Kill()
		cluster.Nodes[2].Kill()
		cluster.Nodes = cluster.Nodes[:1]
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
		defer cancel()
		d, err := spendByStack(ctx, throttlekitv1.NewRateLimiterClient(cluster.Nodes[0].Conn()), "cached", 1)
		if err != nil || d.Allowed || d.Reason != throttlekitv1.Reason_REASON_UNAVAILABLE || d.TrueRetryAfterMs() != 1000 {
			t.Errorf("got %v, %v", d, err)
		}
		if got := countByLabel(t, cluster, "tkcoord_refusals_total", "reason"); got["UNAVAILABLE"] != 1 || got["LIMIT"] != 0 {
			t.Errorf("the refusals are %v", got)
		}
	})
}
