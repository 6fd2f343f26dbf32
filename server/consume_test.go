package server_test

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/decide"
)

// decideAt has a node decide a charge as it would for an Envoy, once the node has the policies.
func decideAt(t *testing.T, s *server.Server, mode fsm.Mode, parts ...fsm.Part) decide.Result {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	for slices.ContainsFunc(parts, func(p fsm.Part) bool { return s.Catalog().Lookup(p.Policy) == nil }) && ctx.Err() == nil {
		time.Sleep(10 * time.Millisecond) // Virtual time passes only while the test waits.
	}
	res, err := s.Services().Decider().Decide(ctx, &decide.Request{
		Charge: fsm.Charge{Parts: parts, Mode: mode}, Caller: decide.Caller{Method: envoyv1.ShouldRateLimit}, Credits: decide.EarnedCredits,
	})
	if err != nil {
		t.Fatal(err)
	}
	return res
}

func incurred(policy, key string, cost int64) fsm.Part {
	return fsm.Part{Policy: policy, Key: key, Cost: cost, Incurred: true}
}

func consumeAt(t *testing.T, s *server.Server, parts ...fsm.Part) decide.Result {
	t.Helper()
	return decideAt(t, s, fsm.ModeEach, parts...)
}

// Costs that Envoy reports are charged on the same budget from every node of the root and
// of its regions, and recall the credits that those nodes hold.
func TestConsumeInATreeOfClusters(t *testing.T) {
	t.Parallel()
	synctest.Test(t, testConsumeInATreeOfClusters)
}

func testConsumeInATreeOfClusters(t *testing.T) {
	root := testcluster.NewCluster(t, `version: 2
policies:
  tokens: {strategy: fixedWindow, limit: 1000, period: 8760h}
  leased: {strategy: fixedWindow, limit: 1000, period: 8760h, leasing: {}, fleetLeases: true, failOpen: false}
`, testcluster.WithNodes(3))
	region := root.NewRegion("eu")
	region.ApplyPolicies("version: 2\npolicies:\n  own: {strategy: fixedWindow, limit: 50, period: 8760h}")
	eu := region.Nodes[0].Server()
	nodes := []*server.Server{root.Nodes[0].Server(), root.Nodes[1].Server(), root.Nodes[2].Server(), eu}

	// One call can charge policies of the root and of the region.
	both := consumeAt(t, eu, incurred("own", "k", 600), incurred("tokens", "k", 600))
	if both.Balances[0].Net != -550 || both.Balances[1].Net != 400 {
		t.Errorf("got %+v, want balances of -550 and 400", both)
	}
	for i, s := range nodes {
		if got := consumeAt(t, s, incurred("tokens", "k", 150)).Decisions[0]; got.Allowed != (i < 2) {
			t.Errorf("node %d: got %+v after %d of 1000", i, got, 600+150*i)
		}
	}

	// A charge recalls the credits that the nodes have leased.
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	for i, s := range nodes {
		if got := decideAt(t, s, fsm.ModeAll, fsm.Part{Policy: "tokens", Key: "leased", Cost: 1}); !got.Decisions[0].Allowed {
			t.Fatalf("node %d: got %+v", i, got)
		}
	}
	got := consumeAt(t, eu, incurred("tokens", "leased", 996)).Balances[0]
	for got.Leased > 0 && ctx.Err() == nil {
		time.Sleep(10 * time.Millisecond) // Virtual time passes only while the test waits.
		got = consumeAt(t, eu, incurred("tokens", "leased", 0)).Balances[0]
	}
	if got.Net != 0 || got.Leased != 0 {
		t.Errorf("got %+v, want a balance of 0 and nothing leased", got)
	}

	// The region can use the whole limit.
	served := 0
	for ; served < 10 && consumeAt(t, eu, incurred("leased", "k", 0)).Decisions[0].Allowed; served++ {
		consumeAt(t, eu, incurred("leased", "k", 300))
	}
	if served != 4 {
		t.Errorf("the region served %d requests of 300 under a limit of 1000, want 4", served)
	}
}
