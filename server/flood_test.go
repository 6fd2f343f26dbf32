package server_test

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// floodable has a policy for each way in which a request reaches the state machine. Each allows 10
// units at once, and has the placeholder %s for the keys maxKeys and onMaxKeys.
var floodable = map[string]string{
	"plain":     "strategy: fixedWindow, limit: 10, period: 24h, %s",
	"gcra":      "strategy: gcra, limit: 10, period: 24h, %s",
	"leased":    "strategy: fixedWindow, limit: 10, period: 24h, leasing: {batch: 2}, %s",
	"batched":   "strategy: gcra, limit: 10, period: 24h, leasing: {batch: 2}, %s",
	"federated": "strategy: fixedWindow, limit: 10, period: 24h, leasing: {}, fleetLeases: true, failOpen: false, %s",
	"tokens":    "limit: 10, period: 1d, overdraft: true, %s",
}

// An admitter makes a request of one unit, and reports whether it was admitted.
type admitter func(policy, key string) (bool, error)

// admitters returns a client of c for each API.
func admitters(t *testing.T, c *testcluster.Cluster) map[string]admitter {
	ctx, contract, cfg := t.Context(), throttlekitv1.NewRateLimiterClient(c.Conn()), c.EdgeConfig()
	cfg.Fail = edge.FailOpen // The fail policy must not apply to a full policy.
	e, err := edge.Open(ctx, cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = e.Close() })
	if err := e.Meter("tokens").SetBatch(edge.Batch{Size: 2}); err != nil {
		t.Fatal(err)
	}
	return map[string]admitter{
		"contract": func(policy, key string) (bool, error) {
			if policy == "tokens" {
				res, err := contract.Debit(ctx, &throttlekitv1.DebitRequest{Policy: policy, Key: key})
				return res.GetDecision().GetAllowed(), err
			}
			res, err := contract.Check(ctx, &throttlekitv1.CheckRequest{Policy: policy, Key: key})
			return res.GetDecision().GetAllowed(), err
		},
		"SDK": func(policy, key string) (bool, error) {
			if policy == "tokens" {
				d, err := e.Meter(policy).Check(ctx, key, 1)
				return d.Allowed, err
			}
			d, err := e.Limiter(policy).Check(ctx, key, 1)
			return d.Allowed, err
		},
		"SDK stack": func(policy, key string) (bool, error) {
			if policy == "tokens" {
				d, err := e.Meter(policy).Check(ctx, key, 1)
				return d.Allowed, err
			}
			d, err := edge.CheckAll(ctx, edge.Part{Limiter: e.Limiter("wide"), Key: "k"}, edge.Part{Limiter: e.Limiter(policy), Key: key})
			return d.Allowed, err
		},
	}
}

// startFloodable starts a root with the floodable policies and a region, and returns the clients of
// both.
func startFloodable(t *testing.T, keys string) map[string]admitter {
	file := "version: 2\npolicies:\n  wide: {strategy: fixedWindow, limit: 1000000, period: 24h}\n"
	for name, spec := range floodable {
		file += fmt.Sprintf("  %s: {"+spec+"}\n", name, keys)
	}
	root := testcluster.NewCluster(t, file)
	all := admitters(t, root)
	for api, admit := range admitters(t, root.NewRegion("eu")) {
		all[api+" in a region"] = admit
	}
	return all
}

// countAdmitted makes n requests, and returns how many were admitted.
func countAdmitted(t *testing.T, admit admitter, policy, key string, n int) (admitted int) {
	t.Helper()
	for range n {
		ok, err := admit(policy, key)
		if err != nil {
			t.Fatalf("policy %s, key %.30q: %v", policy, key, err)
		}
		if ok {
			admitted++
		}
	}
	return admitted
}

// A full policy decides the requests of newcomers through every API, and none of them fails but a debit that would be admitted
// without being counted.
func TestFullPolicyDecidesNewcomers(t *testing.T) {
	for onMaxKeys, want := range map[string]int{"sketch": 10, "deny": 0, "allow": 15} {
		t.Run(onMaxKeys, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				clients := startFloodable(t, "maxKeys: 1, onMaxKeys: "+onMaxKeys)
				for policy := range floodable {
					countAdmitted(t, clients["contract"], policy, "first", 1)
					for api, admit := range clients {
						if policy == "tokens" && onMaxKeys == "allow" {
							if ok, err := admit(policy, api); ok || reason.Of(err) != reason.NotCounted {
								t.Errorf("a debit through %s: %v, %v, want the error NOT_COUNTED", api, ok, err)
							}
							continue
						}
						if got := countAdmitted(t, admit, policy, api, 15); got != want {
							t.Errorf("policy %s, %s: %d of 15 requests were admitted, want %d", policy, api, got, want)
						}
					}
				}
			})
		})
	}
}

// All APIs agree on the budget of a long key, and tell it from a key that differs only at its end.
func TestLongKeyHasOneBudget(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		clients, long := startFloodable(t, "maxKeys: 100"), strings.Repeat("é", 1000)
		for policy := range floodable {
			admitted := 0
			for _, admit := range clients {
				admitted += countAdmitted(t, admit, policy, long, 10)
			}
			if other := countAdmitted(t, clients["contract"], policy, long+"x", 10); admitted != 10 || other != 10 {
				t.Errorf("policy %s: %d requests of a long key and %d of another were admitted, want 10 each", policy, admitted, other)
			}
		}
	})
}

// A user's limit holds although every request also has a new key of a policy that is full.
func TestFullPolicyLeavesOtherDescriptorsDecided(t *testing.T) {
	for name, spec := range floodable {
		for onMaxKeys, want := range map[string]int{"sketch": 5, "deny": 1, "allow": 5} {
			t.Run(name+"/"+onMaxKeys, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					c := testcluster.NewCluster(t, fmt.Sprintf(`version: 2
policies:
  address: {`+spec+`}
  user: {strategy: gcra, limit: 5, period: 1h}
domains: {shop: {address: {policy: address}, user: {policy: user}}}
`, "maxKeys: 1, onMaxKeys: "+onMaxKeys))
					conn, admitted := c.EnvoyConn(), 0
					for i := range 20 {
						req := &envoyv1.RateLimitRequest{Domain: "shop", Descriptors: []*envoyv1.Descriptor{
							{Entries: []*envoyv1.Entry{{Key: "address", Value: fmt.Append(nil, i)}}},
							{Entries: []*envoyv1.Entry{{Key: "user", Value: []byte("ada")}}},
						}}
						var res envoyv1.RateLimitResponse
						if err := conn.Invoke(t.Context(), "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit",
							req, &res); err != nil {
							t.Fatal(err)
						}
						if res.OverallCode == envoyv1.Code_CODE_OK {
							admitted++
						}
					}
					if admitted != want {
						t.Errorf("%d of 20 requests were admitted, want %d", admitted, want)
					}
				})
			})
		}
	}
}
