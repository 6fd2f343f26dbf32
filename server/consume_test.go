package server_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/servertest"
	"github.com/tkcoord/tkcoord/strategy"
)

// partAt returns a part under a policy, once the node has that policy.
func partAt(t *testing.T, s *server.Server, name, key string, cost int64) policy.Part {
	t.Helper()
	for {
		all, changed := s.RPC().Policies()
		for _, found := range all {
			if found.Name == name {
				return policy.Part{Policy: found, Key: key, Cost: cost, Local: true}
			}
		}
		select {
		case <-changed:
		case <-time.After(time.Minute):
			t.Fatalf("the node has no policy %q", name)
		}
	}
}

func consumeAt(t *testing.T, s *server.Server, parts ...policy.Part) []strategy.Consumption {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	all := s.RPC().Consume(ctx, parts)
	for _, c := range all {
		if c.Err != nil {
			t.Fatal(c.Err)
		}
	}
	return all
}

// Costs that Envoy reports are charged on the same budget from every node of the root and
// of its regions, and recall the credits that those nodes hold.
func TestConsumeInATreeOfClusters(t *testing.T) {
	t.Parallel()
	synctest.Test(t, testConsumeInATreeOfClusters)
}

func testConsumeInATreeOfClusters(t *testing.T) {
	root := servertest.NewCluster(t, `version: 2
limiters:
  tokens: {strategy: fixedWindow, limit: 1000, period: 8760h}
  reserved: {strategy: fixedWindow, limit: 1000, period: 8760h, federated: {regionMinimum: 0.4}}
`, servertest.WithNodes(3))
	region := root.NewRegion("eu")
	region.ApplyPolicies("version: 2\nlimiters:\n  own: {strategy: fixedWindow, limit: 50, period: 8760h}")
	eu := region.Nodes[0].Server()
	nodes := []*server.Server{root.Nodes[0].Server(), root.Nodes[1].Server(), root.Nodes[2].Server(), eu}

	// One call can charge policies of the root and of the region.
	both := consumeAt(t, eu, partAt(t, eu, "own", "k", 600), partAt(t, eu, "tokens", "k", 600))
	if both[0].Balance != -550 || both[1].Balance != 400 {
		t.Errorf("Consume = %+v, want balances of -550 and 400", both)
	}
	for i, s := range nodes {
		if got := consumeAt(t, s, partAt(t, s, "tokens", "k", 150))[0]; got.Allowed != (i < 2) {
			t.Errorf("node %d: Consume = %+v after %d of 1000", i, got, 600+150*i)
		}
	}

	// A charge recalls the credits that the nodes have leased.
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	for i, s := range nodes {
		v, err := s.Tier().CheckAll(ctx, []policy.Part{partAt(t, s, "tokens", "leased", 1)})
		if err != nil || !v.Decision().Allowed {
			t.Fatalf("node %d: CheckAll = %+v, %v", i, v, err)
		}
	}
	got := consumeAt(t, eu, partAt(t, eu, "tokens", "leased", 996))[0]
	for got.Leased > 0 && ctx.Err() == nil {
		time.Sleep(10 * time.Millisecond) // Virtual time passes only while the test waits.
		got = consumeAt(t, eu, partAt(t, eu, "tokens", "leased", 0))[0]
	}
	if got.Balance != 0 || got.Leased != 0 {
		t.Errorf("Consume = %+v, want a balance of 0 and nothing leased", got)
	}

	// The region is not limited to its minimum.
	served := 0
	for ; served < 10 && consumeAt(t, eu, partAt(t, eu, "reserved", "k", 0))[0].Allowed; served++ {
		consumeAt(t, eu, partAt(t, eu, "reserved", "k", 300))
	}
	if served != 4 {
		t.Errorf("the region served %d requests of 300 under a limit of 1000, want 4", served)
	}
}
