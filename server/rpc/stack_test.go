package rpc_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/security/access"
)

const stackedPolicies = `version: 2
policies:
  user: { strategy: gcra, limit: 2, period: 1d, cacheDenials: false }
  team: { strategy: tokenBucket, burst: 3, limit: 0.000001, period: 1s }
  plan: { limit: 4, period: 3000d }
  slow: { strategy: leakyBucket, limit: 0.001, period: 1s, maxDelay: 50m }
`

func TestStackedCheck(t *testing.T) {
	t.Parallel() // The test mostly waits.
	n := startNodes(t, 3, stackedPolicies, nil).follower()
	also := []*throttlekitv1.Part{{Policy: "team", Key: strings.Repeat("long", 1000)}, {Policy: "slow"}}
	for i, c := range []struct {
		user, once string
		anyOf      bool
		// want lists: allowed, delayed, the binding part and policy, and the remainder of each
		// part.
		want string
	}{
		{"ann", "", false, "true false 0 user [1 2 3]"},
		{"ann", "x", false, "true true 0 user [0 1 2]"},
		{"ann", "", false, "false false 0 user [0 1 2]"},
		{"bob", "", false, "true true 1 team [1 0 1]"},
		{"ann", "", false, "false false 1 team [0 0 1]"},
		{"ann", "", true, "true true 2 slow [0 0 0]"},
		{"ann", "x", false, "true true 0 user [0 1 2]"},
	} {
		res, err := n.rate().Check(t.Context(), &throttlekitv1.CheckRequest{
			Policy: "user", Key: c.user, Also: also, AnyOf: c.anyOf, IdempotencyKey: c.once, SelfPaced: true,
		})
		if err != nil {
			t.Fatal(err)
		}
		var left []int64
		for _, d := range res.Parts {
			left = append(left, d.Remaining)
		}
		if got := fmt.Sprintf("%v %v %d %s %d",
			res.Decision.Allowed, res.Decision.DelayMs > 0, res.BindingPart, res.BindingPolicy, left); got != c.want {
			t.Errorf("request %d: %s, want %s", i, got, c.want)
		}
	}
	// A request may lower its limit, and never raise it.
	for _, c := range []struct {
		limit int64
		want  string
	}{{3, "true 1 of 3"}, {3, "false 1 of 3"}, {1, "false 0 of 1"}, {9, "true 0 of 4"}, {9, "false 0 of 4"}} {
		res, err := n.rate().Check(t.Context(), &throttlekitv1.CheckRequest{Policy: "plan", Cost: 2, Limit: c.limit})
		if err != nil {
			t.Fatal(err)
		}
		d := wire.DecisionFromProto(res.Decision)
		waitingHelps := !d.Allowed && c.limit >= 2
		if fmt.Sprintf("%v %d of %d", d.Allowed, d.Remaining, d.Limit) != c.want || waitingHelps != (d.RetryAfter > 0) {
			t.Errorf("limit %d: %+v, want %s", c.limit, d, c.want)
		}
	}
	for _, c := range []struct {
		also []*throttlekitv1.Part
		code codes.Code
		says string
	}{
		{[]*throttlekitv1.Part{{Policy: "typo"}}, codes.NotFound, `"typo"; configured policies`},
		{[]*throttlekitv1.Part{{Policy: "team", Limit: 1}}, codes.InvalidArgument, "not a limit with fixed windows"},
		{[]*throttlekitv1.Part{{Policy: "plan", Limit: -1}}, codes.InvalidArgument, "limit"},
		{slices.Repeat(also, 32), codes.InvalidArgument, "at most 63"},
		{[]*throttlekitv1.Part{{Policy: "team", Cost: 1 << 53}}, codes.InvalidArgument, "cost"},
		{[]*throttlekitv1.Part{{Policy: "user", Cost: 1<<53 - 1}}, codes.InvalidArgument, "sum of the costs"},
	} {
		_, err := n.rate().Check(t.Context(), &throttlekitv1.CheckRequest{Policy: "user", Also: c.also})
		if status.Code(err) != c.code || !strings.Contains(err.Error(), c.says) {
			t.Errorf("%v, want %v with %q", err, c.code, c.says)
		}
	}
}

func TestEachPartNeedsPermission(t *testing.T) {
	t.Parallel() // The test mostly waits.
	certs := newCertificates(t)
	n := startSecure(t, certs, 1, stackedPolicies, nil).leader()
	client := n.as(certs.of("shop", access.Client, "user", "team"))
	for name, want := range map[string]codes.Code{"team": codes.OK, "plan": codes.PermissionDenied} {
		stack := &throttlekitv1.CheckRequest{Policy: "user", Also: []*throttlekitv1.Part{{Policy: name}}}
		_, err := throttlekitv1.NewRateLimiterClient(client).Check(t.Context(), stack)
		expectCode(t, "a check with "+name, err, want)
		_, err = throttlekitv1.NewRateLimiterClient(client).CheckMany(t.Context(), &throttlekitv1.CheckManyRequest{Policy: name})
		expectCode(t, "a check of no keys under "+name, err, want)
		for _, parts := range [][]*tkcoordv1.ChargePart{{{Policy: name}}, {{Policy: "user"}, {Policy: name}}} {
			_, err := tkcoordv1.NewChargesClient(client).Charge(t.Context(), &tkcoordv1.ChargeRequest{Parts: parts})
			expectCode(t, fmt.Sprint("a charge of ", parts), err, want)
		}
	}
	reader := tkcoordv1.NewChargesClient(n.as(certs.of("dashboard", access.Reader)))
	for mode, want := range map[tkcoordv1.ChargeMode]codes.Code{
		tkcoordv1.ChargeMode_CHARGE_MODE_TEST:        codes.OK,
		tkcoordv1.ChargeMode_CHARGE_MODE_UNSPECIFIED: codes.PermissionDenied,
		tkcoordv1.ChargeMode_CHARGE_MODE_EACH:        codes.PermissionDenied,
	} {
		req := &tkcoordv1.ChargeRequest{Parts: []*tkcoordv1.ChargePart{{Policy: "user", Cost: 1}}, Mode: mode}
		_, err := reader.Charge(t.Context(), req)
		expectCode(t, fmt.Sprint("a reader with ", mode), err, want)
	}
}
