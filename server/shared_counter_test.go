package server_test

import (
	"context"
	"crypto/rand"
	"log/slog"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server"
)

// In each pair of policies, team A names the counter of team B.
const sharedCounterPolicies = `version: 2
policies:
  a-paid: {limit: 3, period: month, counter: b-paid, applicationRefunds: true}
  b-paid: {limit: 3, period: month}
  a-login: {limit: 3, period: day, counter: b-login, applicationRefunds: true}
  b-login: {limit: 3, period: day, applicationRefunds: true}
domains:
  a:
    "paid": {policy: a-paid, refunds: true}
    "login": {policy: a-login, refunds: true}
`

func withTeamTokens(t *testing.T) testcluster.Option {
	file := filepath.Join(t.TempDir(), "callers.yaml")
	err := os.WriteFile(file, []byte(`
- {name: nodes, role: node, token: the-token-of-the-nodes}
- {name: operator, role: operator, token: the-token-of-operator}
- {name: app, role: client, token: the-token-of-app}
- {name: a-app, role: client, policies: ["a*"], token: the-token-of-a-app}
- {name: a-staff, role: support, policies: ["a*"], token: the-token-of-a-staff}
`), 0o600)
	callers, openErr := access.OpenCallers(file, slog.New(slog.DiscardHandler))
	if err != nil || openErr != nil {
		t.Fatal(err, openErr)
	}
	return testcluster.WithServerConfig(func(cfg *server.Config) { cfg.Callers, cfg.Envoy.Insecure = callers, false })
}

func TestSharedCounterNeedsEveryPermission(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root := testcluster.NewCluster(t, sharedCounterPolicies, testcluster.WithNodes(3), withTeamTokens(t))
		k, envoy := newKeysAPITest(t, root), followerOf(root).EnvoyConn()
		time.Sleep(time.Second) // The Envoy listener opens shortly after the node is ready.
		changes := map[string]func(ctx context.Context, name, key string) error{
			"reset": func(ctx context.Context, name, key string) error {
				_, err := k.keys.ResetKey(ctx, &tkcoordv1.ResetKeyRequest{Policy: "a-" + name, Key: key})
				return err
			},
			"refund": func(ctx context.Context, name, key string) error {
				_, err := k.keys.RefundKey(ctx, &tkcoordv1.RefundKeyRequest{Policy: "a-" + name, Key: key, Amount: 1, Now: true})
				return err
			},
			"topup": func(ctx context.Context, name, key string) error {
				_, err := k.keys.TopUpKey(ctx, &tkcoordv1.TopUpKeyRequest{Policy: "a-" + name, Key: key, Amount: 1, Reference: rand.Text()})
				return err
			},
			"envoy": func(ctx context.Context, name, key string) error {
				d := &envoyv1.Descriptor{Entries: []*envoyv1.Entry{{Key: name, Value: []byte(key)}}}
				d.HitsAddend, d.IsNegativeHits = wrapperspb.UInt64(1), true
				req := &envoyv1.RateLimitRequest{Domain: "a", Descriptors: []*envoyv1.Descriptor{d}}
				return envoy.Invoke(ctx, envoyv1.ShouldRateLimit, req, new(envoyv1.RateLimitResponse))
			},
		}
		for _, tt := range []struct {
			caller, change, policy, wantReason string
			takesEffect                        bool
		}{
			{"app", "reset", "paid", reason.RefundNotAllowed, false}, {"app", "refund", "paid", reason.RefundNotAllowed, false},
			{"app", "envoy", "paid", "", false}, {"app", "refund", "login", "", true}, {"app", "envoy", "login", "", true},
			{"a-app", "reset", "login", reason.Forbidden, false}, {"a-app", "refund", "login", reason.Forbidden, false},
			{"a-app", "envoy", "login", "", false}, {"a-staff", "reset", "paid", reason.Forbidden, false},
			{"a-staff", "topup", "paid", reason.Forbidden, false}, {"operator", "reset", "paid", "", true},
		} {
			key := tt.caller + "-" + tt.change
			admits := func(cost int64) bool {
				res, err := k.limiter.Check(k.asSupport("app"), &throttlekitv1.CheckRequest{Policy: "b-" + tt.policy, Key: key, Cost: cost})
				k.must(res, err)
				return res.Decision.Allowed
			}
			admits(3)
			time.Sleep(time.Second)
			ctx := metadata.AppendToOutgoingContext(t.Context(), "authorization", "Bearer the-token-of-"+tt.caller)
			err := changes[tt.change](ctx, tt.policy, key)
			time.Sleep(time.Second)
			if got := admits(1); reason.Of(err) != tt.wantReason || (err == nil) != (tt.wantReason == "") || got != tt.takesEffect {
				t.Errorf("%+v: got %v, and the next request under the other policy is admitted: %t", tt, err, got)
			}
		}
	})
}
