//go:build slow

package acceptance

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

const (
	// monthlyQuota has a leasing block, so that its key is leased at any rate.
	monthlyQuota = "limit: 10000, period: month, leasing: {}"
	// untilSessionsEnd is longer than a cluster with default settings keeps the session of a silent edge.
	untilSessionsEnd = 21 * time.Minute
)

// A fleet is one version of a service, with an edge in each of its processes.
type fleet struct {
	edges   []*edge.Edge
	clients []client
}

// newFleet starts n processes, which are spread over the given clusters.
func newFleet(n int, clusters []*testcluster.Cluster, newClient func(*edge.Edge) client) (f fleet) {
	for i := range n {
		e := clusters[i%len(clusters)].NewEdge()
		f.edges, f.clients = append(f.edges, e), append(f.clients, newClient(e))
	}
	return f
}

func (f fleet) kill() {
	for _, e := range f.edges {
		e.Abandon()
	}
}

// countLocal returns how many requests were admitted from leased credits.
func countLocal(responses []response) (n int) {
	for _, r := range responses {
		if r.Allowed && r.Source == edge.FromCredits {
			n++
		}
	}
	return n
}

func keyStatus(t *testing.T, c *testcluster.Cluster) edge.KeyStatus {
	t.Helper()
	s, err := c.NewEdge().Keys().Get(t.Context(), "p", "k")
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// wantLimitAfter checks that exactly n requests were admitted, and that the others were denied because the limit is used up.
func wantLimitAfter(t *testing.T, responses []response, n int) {
	t.Helper()
	if admitted := countAdmitted(responses); admitted != n {
		t.Errorf("of the remaining %d, %d were admitted", n, admitted)
	}
	isWrong := func(r response) bool { return !r.Allowed && (r.Reason != edge.ReasonLimit || r.Remaining != 0) }
	if i := slices.IndexFunc(responses, isWrong); i >= 0 {
		t.Errorf("wrong denial: %+v", responses[i])
	}
}

// wantFullLimitAfterReset resets the key, and checks that all of its limit remains.
func wantFullLimitAfterReset(t *testing.T, c *testcluster.Cluster, limit int64) {
	t.Helper()
	if err := c.NewEdge().Keys().Reset(t.Context(), "p", "k"); err != nil {
		t.Fatal(err)
	}
	if s := keyStatus(t, c); s.Used+s.Assumed != 0 || s.Remaining != limit {
		t.Errorf("after a reset: %+v", s)
	}
}

// All processes of a service are killed in the middle of a customer's batch. The customer loses at most 1 % of its limit.
// Once the sessions have ended, the lost credits count as assumed, and a reset gives them back.
func TestDeployCostsOnePercent(t *testing.T) {
	t.Parallel()
	const requests = 10_000 // in one limit
	for _, tt := range []struct {
		name, spec     string
		edges, regions int
		cost           int64
		newClient      func(*edge.Edge) client
	}{
		{"monthly quota", monthlyQuota, 10, 0, 1, limiterClient},
		{"one edge", "strategy: fixedWindow, limit: 10000, period: 1h", 1, 0, 1, limiterClient},
		{"token budget", "limit: 5000000, period: 24h, overdraft: true", 5, 0, 500, meterClient},
		{"fair share", "limit: 10000, period: 1h, fairShare: true", 5, 0, 1, limiterClient},
		{"sliding window", "strategy: slidingWindow, limit: 10000, period: 720h", 5, 0, 1, limiterClient},
		{"regions", monthlyQuota, 6, 2, 1, limiterClient},
	} {
		t.Run(tt.name, func(t *testing.T) {
			runOnCluster(t, policyFile(map[string]string{"p": tt.spec}), func(t *testing.T, c *testcluster.Cluster) {
				clusters := []*testcluster.Cluster{c}
				for _, name := range []string{"us", "eu"}[:tt.regions] {
					clusters = append(clusters, c.NewRegion(name, testcluster.WithRoundTrip(20*time.Millisecond)))
				}
				run := func(f fleet, n int) []response {
					return send(t, f.clients, "p", roundRobin(n, tt.cost, time.Duration(n)*2*time.Millisecond)(nil))
				}
				old := newFleet(tt.edges, clusters, tt.newClient)
				batch := run(old, 3000)
				old.kill()
				if countAdmitted(batch) != len(batch) || countLocal(batch) < len(batch)/2 {
					t.Errorf("of %d requests, %d were admitted and %d were local", len(batch), countAdmitted(batch), countLocal(batch))
				}
				time.Sleep(untilSessionsEnd)

				s := keyStatus(t, c)
				left := int((s.Remaining + tt.cost - 1) / tt.cost) // The last debit may cross the limit.
				if lost := requests - len(batch) - left; s.Leased != 0 || lost <= 0 || lost > requests/100 {
					t.Fatalf("%d requests are lost: %+v", lost, s)
				}
				if admitted := int64(len(batch)) * tt.cost; s.Used > admitted || s.Assumed == 0 {
					t.Errorf("%d admitted units are shown as %+v", admitted, s)
				}
				next := newFleet(tt.edges, clusters, tt.newClient)
				rest := run(next, left+20)
				wantLimitAfter(t, rest, left)
				if countLocal(rest) < left/2 {
					t.Errorf("of the remaining %d, %d were local", left, countLocal(rest))
				}
				wantFullLimitAfterReset(t, c, requests*tt.cost)
			})
		})
	}
}

// Nodes lease a busy key for their HTTP clients, and are killed and restarted one after the other. The customer loses at most 1 % of
// its limit. The lost credits are assumed once their leases have ended, and a reset gives them back.
func TestKilledNodesCostOnePercent(t *testing.T) {
	const limit = 10_000
	runOnCluster(t, policyFile(map[string]string{"p": monthlyQuota}), func(t *testing.T, c *testcluster.Cluster) {
		run := func(n int) []response {
			return send(t, httpCheck.newClients(c, 3), "p", roundRobin(n, 1, time.Duration(n)*time.Millisecond)(nil))
		}
		admitted := 0
		for _, n := range c.Nodes {
			admitted += countAdmitted(run(1000))
			if s := keyStatus(t, c); s.Leased == 0 || s.Leased > limit/100 {
				t.Fatalf("the nodes must have unreported credits, and at most 1 %% of the limit: %+v", s)
			}
			n.Kill()
			n.Start()
		}
		if admitted != 3000 {
			t.Errorf("%d of 3000 requests were admitted", admitted)
		}
		time.Sleep(untilSessionsEnd)

		s := keyStatus(t, c)
		left := int(s.Remaining)
		if lost := limit - admitted - left; s.Leased != 0 || lost <= 0 || lost > limit/100 {
			t.Fatalf("%d requests are lost: %+v", lost, s)
		}
		wantLimitAfter(t, run(left+20), left)
		wantFullLimitAfterReset(t, c, limit)
	})
}

// The successors of killed edges admit everything but the lost credits at once. While those take up the 1 %, requests are
// strict checks, which few lease requests accompany, and TryAllow still gets a credit at a time.
func TestSuccessorsOfKilledEdges(t *testing.T) {
	runOnCluster(t, policyFile(map[string]string{"p": monthlyQuota}), func(t *testing.T, c *testcluster.Cluster) {
		clusters, admitted := []*testcluster.Cluster{c}, 0
		for range 3 {
			f := newFleet(4, clusters, limiterClient)
			admitted += countAdmitted(send(t, f.clients, "p", roundRobin(1000, 1, time.Second)(nil)))
			f.kill()
		}
		if s := keyStatus(t, c); s.Leased < 97 || s.Leased > 100 {
			t.Fatalf("the killed edges have not taken up the bound: %+v", s)
		}
		slow := newFleet(1, clusters, limiterClient)
		admitted += countAdmitted(send(t, slow.clients, "p", roundRobin(600, 1, 2*time.Minute)(nil)))
		if n := slow.edges[0].Stats().Exchanges; n > 40 {
			t.Errorf("an edge that gets no lease made %d exchanges in two minutes", n)
		}
		l, tried := slow.edges[0].Limiter("p"), 0
		time.Sleep(10 * time.Second)
		for range 100 {
			if ok, _ := l.TryAllow("k", 1); ok {
				tried++
			}
			time.Sleep(50 * time.Millisecond)
		}
		if s := keyStatus(t, c); tried < 95 || s.Leased > 101 {
			t.Errorf("TryAllow admitted %d of 100 requests: %+v", tried, s)
		}
		admitted += tried + countAdmitted(send(t, slow.clients, "p", roundRobin(7000, 1, 7*time.Second)(nil)))
		if admitted < 9900 || admitted > 10_000 {
			t.Errorf("%d of 10000 were admitted", admitted)
		}
	})
}

// Edges that start one after the other all get a part of the 1 %, whether or not they can wait for the cluster.
func TestEdgesShareTheUnreportedCredits(t *testing.T) {
	t.Parallel()
	const edges, limit = 20, 100_000
	tryAllow := func(e *edge.Edge) client {
		return func(_ context.Context, policy, key string, cost int64) (edge.Decision, error) {
			return edge.Decision{Allowed: testenv.Value(e.Limiter(policy).TryAllow(key, cost)), Source: edge.FromCredits}, nil
		}
	}
	for name, newClient := range map[string]func(*edge.Edge) client{"Check": limiterClient, "TryAllow": tryAllow} {
		t.Run(name, func(t *testing.T) {
			runOnCluster(t, policyFile(map[string]string{"p": "strategy: fixedWindow, limit: 100000, period: 1h"}),
				func(t *testing.T, c *testcluster.Cluster) {
					f := newFleet(edges, []*testcluster.Cluster{c}, newClient)
					for n := 1; n <= edges; n++ {
						send(t, f.clients[:n], "p", roundRobin(100*n, 1, time.Second)(nil))
						if s := keyStatus(t, c); s.Leased > limit/100 {
							t.Fatalf("%d edges have %d unreported credits", n, s.Leased)
						}
					}
					byEdge := make([][]response, edges)
					for _, r := range send(t, f.clients, "p", roundRobin(300*edges, 1, 3*time.Second)(nil)) {
						byEdge[r.client%edges] = append(byEdge[r.client%edges], r)
					}
					for i, responses := range byEdge {
						if n := countLocal(responses); n < len(responses)*95/100 {
							t.Errorf("edge %d admitted %d of %d requests locally", i, n, len(responses))
						}
					}
				})
		})
	}
}

// An edge is cut off for longer than its session, and a reset gives back its credits meanwhile. When the edge returns, it can
// neither spend those credits nor return them.
func TestEdgeReturnsAfterItsSession(t *testing.T) {
	runOnCluster(t, policyFile(map[string]string{"p": monthlyQuota}), func(t *testing.T, c *testcluster.Cluster) {
		clients := []client{limiterClient(c.NewEdge())}
		send(t, clients, "p", roundRobin(1000, 1, time.Second)(nil))
		if s := keyStatus(t, c); s.Leased == 0 {
			t.Fatalf("the edge has no credits: %+v", s)
		}
		c.Partition()
		time.Sleep(untilSessionsEnd)
		if _, err := c.Leader().Server().Node().Propose(t.Context(), &fsm.AdjustKey{Policy: "p", Key: "k", Kind: fsm.Reset}); err != nil {
			t.Fatal(err)
		}
		c.Heal()
		time.Sleep(time.Minute)
		if n := countAdmitted(send(t, clients, "p", roundRobin(10_200, 1, 5*time.Second)(nil))); n != 10_000 {
			t.Errorf("%d of 10000 were admitted after the reset", n)
		}
	})
}

// An explicit batch is exempt from the bound. Without one, an edge does not ask for a lease that the bound rules out.
func TestLeasesOfSmallLongLimits(t *testing.T) {
	specs := map[string]string{"window": "limit: 399, period: month, leasing: {}", "gcra": "strategy: gcra, limit: 399, period: 720h"}
	runOnCluster(t, policyFile(specs), func(t *testing.T, c *testcluster.Cluster) {
		for policy := range specs {
			plain, batched := c.NewEdge(), c.NewEdge()
			send(t, []client{limiterClient(plain)}, policy, roundRobin(50, 1, time.Second)(nil))
			if n := plain.Stats().Exchanges; n > 1 {
				t.Errorf("%s: %d exchanges, want only the one that opens the session", policy, n)
			}
			if err := batched.Limiter(policy).SetBatch(edge.Batch{Size: 50}); err != nil {
				t.Fatal(err)
			}
			if n := countLocal(send(t, []client{limiterClient(batched)}, policy, roundRobin(100, 1, 2*time.Second)(nil))); n < 90 {
				t.Errorf("%s: %d of 100 requests were admitted from batches", policy, n)
			}
		}
	})
}
