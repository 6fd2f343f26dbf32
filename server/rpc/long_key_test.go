package rpc_test

import (
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/escrow"
)

// A key of any length has its own budget, which is the same for all methods. A request
// for the shortened form of a long key, which reports show, has another budget.
func TestLongKeys(t *testing.T) {
	t.Parallel() // The test mostly waits.
	n := startNodes(t, 1, contractPolicies, nil).nodes[0]
	ctx, rate := t.Context(), n.rate()
	allowed := func(r interface {
		GetDecision() *throttlekitv1.Decision
	}, err error) bool {
		if err != nil {
			t.Error(err)
		}
		return r.GetDecision().GetAllowed()
	}
	check := func(policy string, cost int64) func(string) bool {
		return func(key string) bool {
			return allowed(rate.Check(ctx, &throttlekitv1.CheckRequest{Policy: policy, Key: key, Cost: cost}))
		}
	}
	reserve := func(key string) bool {
		r, err := n.fleetClient().Reserve(ctx, &throttlekitv1.ReserveRequest{
			Policy: "global", Wants: 20, Caller: &throttlekitv1.Caller{Domain: key},
		})
		if err != nil {
			t.Error(err)
		}
		return r.GetLease().GetCapacity() == 20
	}
	many := func(key string) bool {
		r, err := rate.CheckMany(ctx, &throttlekitv1.CheckManyRequest{Policy: "spaced", Keys: []string{key, key}, Cost: 3})
		if err != nil || len(r.Decisions) != 2 || r.Decisions[1].Allowed {
			t.Errorf("%v, %v, want two decisions, and the second no", r, err)
		}
		return r.GetDecisions()[0].GetAllowed()
	}
	forecast := func(key string) bool {
		r, err := rate.Forecast(ctx, &throttlekitv1.ForecastRequest{Policy: "spaced", Key: key})
		if err != nil {
			t.Error(err)
		}
		return r.GetForecast().GetSpendableNow() > 0
	}
	admit := func(key string) bool {
		return allowed(rate.Admit(ctx, &throttlekitv1.AdmitRequest{Policy: "both", Key: key}))
	}
	long := strings.Repeat("k", 100_000)
	for _, tt := range []struct {
		name string
		// use exhausts the budget of a key, and left reports whether any of it remains.
		use, left func(key string) bool
	}{
		{"Check and Peek", check("window", 5), func(key string) bool {
			return allowed(rate.Peek(ctx, &throttlekitv1.PeekRequest{Policy: "window", Key: key}))
		}},
		{"CheckMany and Forecast", many, forecast},
		{"Reserve and Check", reserve, check("global", 1)},
		{"Debit", func(key string) bool {
			return allowed(rate.Debit(ctx, &throttlekitv1.DebitRequest{Policy: "tokens", Key: key, Tokens: 100}))
		}, func(key string) bool {
			return allowed(rate.Debit(ctx, &throttlekitv1.DebitRequest{Policy: "tokens", Key: key}))
		}},
		{"Admit", func(key string) bool {
			first := admit(key)
			return admit(key) && first
		}, admit},
	} {
		if !tt.use(long) || tt.left(long) {
			t.Errorf("%s: a long key was refused, or does not find what it used", tt.name)
		}
		if !tt.left(long+"k") || !tt.left(escrow.KeyOf(long)) {
			t.Errorf("%s: another key, or its own shortened form, has the budget of a long key", tt.name)
		}
	}
}
