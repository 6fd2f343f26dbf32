package server_test

import (
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server"
)

const edgeCallers = `
- {name: nodes, role: node, token: the-token-of-the-nodes}
- {name: operator, role: operator, token: the-token-of-operator}
- {name: app, role: client, token: the-token-of-app}
- {name: edge, role: edge, token: the-token-of-edge}
- {name: confined, role: edge, policies: [small], token: the-token-of-confined}
- {name: gateway, role: edge, policies: ["d/"], token: the-token-of-gateway}
`

// withEdgeCallers gives the nodes a callers file with the text edgeCallers, and returns its path too.
func withEdgeCallers(t *testing.T, isLenient bool) (testcluster.Option, string) {
	path := filepath.Join(t.TempDir(), "callers.yaml")
	if err := os.WriteFile(path, []byte(edgeCallers), 0o600); err != nil {
		t.Fatal(err)
	}
	return testcluster.WithServerConfig(func(cfg *server.Config) {
		cfg.Callers, cfg.Lenient = readCallers(t, path), isLenient
	}), path
}

func readCallers(t *testing.T, path string) *access.Callers {
	callers, err := access.OpenCallers(path, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	return callers
}

// writeCallers saves edgeCallers with one replacement, and waits until nodes and edges have reloaded the file.
func writeCallers(t *testing.T, path, from, to string) {
	if err := os.WriteFile(path, []byte(strings.Replace(edgeCallers, from, to, 1)), 0o600); err != nil {
		t.Fatal(err)
	}
	time.Sleep(15 * time.Second)
}

func withToken(token string) func(*server.EdgeConfig) {
	return func(cfg *server.EdgeConfig) { cfg.SDK.Token = token }
}

func TestEdgeNeedsTheRoleEdge(t *testing.T) {
	callers, _ := withEdgeCallers(t, false)
	runWithEdges(t, func(t *testing.T, c *testcluster.Cluster) {
		for token, cause := range map[string]string{
			"": "refuses its credential", "a-token-with-a-typo": "the token is not known",
			"the-token-of-app": "app has the role client", "the-token-of-operator": "operator has the role operator",
		} {
			client, log := startWithLog(t, c, token)
			time.Sleep(time.Minute)
			client.expectNotReady(log, cause)
		}
	}, callers)
}

// With an operator's credential, the callers of an edge could reset any key, even if the nodes only warn of wrong roles.
func TestLenientNodeRefusesAnEdgeOfAnOperator(t *testing.T) {
	callers, _ := withEdgeCallers(t, true)
	runWithEdges(t, func(t *testing.T, c *testcluster.Cluster) {
		client, log := startWithLog(t, c, "the-token-of-operator")
		time.Sleep(time.Minute)
		client.expectNotReady(log, "operator has the role operator")
	}, callers)
}

// An edge follows the changes of its credential, and does not fail open when the credential is revoked.
func TestEdgeFollowsItsCredential(t *testing.T) {
	callers, path := withEdgeCallers(t, false)
	runWithEdges(t, func(t *testing.T, c *testcluster.Cluster) {
		client := newEdgeClient(t, c, failOpen, withToken("the-token-of-confined"))
		change := func(from, to string) { writeCallers(t, path, from, to) }
		client.expect("/v1/check", checkBody("busy", "k"), `^403 .*confined may not use the policy`)
		change("[small]", "[small, busy]")
		if client.checkSteadily("busy", 200, 1) != 200 || client.requests("busy", "edge", "allowed") < 100 {
			t.Errorf("the edge has decided %d checks under a policy that it may now use", client.requests("busy", "edge", "allowed"))
		}
		change("confined, role: edge, policies: [small]", "confined, role: operator")
		client.expect("/v1/keys/reset", checkBody("small", "k"), `^503 .*wrong role`)
		change("the-token-of-confined", "the-token-of-another")
		client.expect("/v1/check", checkBody("small", "k"), `^503 .*refuses its credential.*NOT_SERVING`)
		change("", "")
		client.expect("/v1/check", checkBody("small", "k"), `^200 {"allowed":true,"reason":"NONE"`)
	}, callers)
}

// Envoy admits a request after an error, so a revoked token must not lift the limits that fail closed.
func TestRefusedEdgeStillFailsClosed(t *testing.T) {
	callers, path := withEdgeCallers(t, false)
	runWithEdges(t, func(t *testing.T, c *testcluster.Cluster) {
		client := newEdgeClient(t, c, failOpen, withToken("the-token-of-edge"))
		writeCallers(t, path, "the-token-of-edge", "the-token-of-another")
		envoy := client.process.EnvoyConn()
		for key, want := range map[string]string{"small": "Unavailable", "paid": "OVER_LIMIT", "gold": "OVER_LIMIT"} {
			if got := askEnvoy(t.Context(), envoy, time.Second, key, 1); got != want {
				t.Errorf("Envoy's descriptor %s: got %s, want %s", key, got, want)
			}
		}
		if ready, failed := client.metric("tkcoord_edge_ready"), client.requests("small", "nobody", "error"); ready != 0 || failed != 1 {
			t.Errorf("tkcoord_edge_ready is %d, and the edge has counted %d errors", ready, failed)
		}
	}, callers)
}

// An edge becomes ready while its token has reached only some of the nodes.
func TestEdgeLooksForANodeThatKnowsItsToken(t *testing.T) {
	callers, _ := withEdgeCallers(t, false)
	runWithEdges(t, func(t *testing.T, c *testcluster.Cluster) {
		const token = "the-token-of-the-new-edge"
		path := filepath.Join(t.TempDir(), "callers.yaml")
		writeCallers(t, path, "the-token-of-edge", token)
		c.Nodes[2].Restart(func(cfg *server.Config) { cfg.Callers = readCallers(t, path) })
		for range 5 { // Each edge begins at a random node.
			client, log := startWithLog(t, c, token)
			time.Sleep(time.Minute)
			if ready := client.metric("tkcoord_edge_ready"); ready != 1 || strings.Contains(log.String(), "the edge is not ready") {
				t.Errorf("tkcoord_edge_ready is %d, and the log has:\n%s", ready, log)
			}
		}
	}, callers)
}

// The rights of an operator do not reach the callers of an edge, even before the edge has noticed that it has them.
func TestApplicationHeaderOnlyLowersRights(t *testing.T) {
	callers, _ := withEdgeCallers(t, false)
	runWithEdges(t, func(t *testing.T, c *testcluster.Cluster) {
		ctx := metadata.AppendToOutgoingContext(t.Context(), "authorization", "Bearer the-token-of-operator", reason.ApplicationHeader, "1")
		_, err := tkcoordv1.NewKeysClient(c.Conn()).ResetKey(ctx, &tkcoordv1.ResetKeyRequest{Policy: "small", Key: "k"})
		if status.Code(err) != codes.PermissionDenied {
			t.Errorf("a reset without applicationRefunds: got %v", err)
		}
	}, callers)
}

// A confined edge allows no call of Envoy merely because it does not know the domain, or the policy of a rule.
func TestConfinedEdgeServesEnvoy(t *testing.T) {
	callers, _ := withEdgeCallers(t, false)
	runWithEdges(t, func(t *testing.T, c *testcluster.Cluster) {
		other := c.NewEdgeProcess(withToken("the-token-of-confined")).EnvoyConn()
		if got := askEnvoy(t.Context(), other, time.Second, "small", 1); got != "PermissionDenied" {
			t.Errorf("a domain that the edge may not use: got %s", got)
		}
		own := c.NewEdgeProcess(withToken("the-token-of-gateway")).EnvoyConn()
		for n, want := range []string{"OK", "OK", "OK", "OVER_LIMIT"} {
			if got := askEnvoy(t.Context(), own, time.Second, "small", 1); got != want {
				t.Errorf("request %d under a policy that only the domain names: got %s, want %s", n+1, got, want)
			}
		}
	}, callers)
}

// The main port takes Envoy's calls only from edges, even if the Envoy listener takes them from anybody.
func TestMainPortAuthorizesCallsOfEnvoy(t *testing.T) {
	callers, _ := withEdgeCallers(t, false)
	openToAll := testcluster.WithServerConfig(func(cfg *server.Config) { cfg.Envoy.Insecure = true })
	runWithEdges(t, func(t *testing.T, c *testcluster.Cluster) {
		results := map[string]string{"": "Unauthenticated", "the-token-of-app": "PermissionDenied", "the-token-of-edge": "OK"}
		for token, want := range results {
			ctx := metadata.AppendToOutgoingContext(t.Context(), "authorization", "Bearer "+token)
			if got := askEnvoy(ctx, c.Conn(), time.Second, "small", 1); got != want {
				t.Errorf("with the token %q: got %s, want %s", token, got, want)
			}
		}
	}, callers, openToAll)
}

// No caller can choose the pattern, and so the limit, of a key by sending an unrelated address.
func TestAddressMustBelongToItsKey(t *testing.T) {
	runWithEdges(t, func(t *testing.T, c *testcluster.Cluster) {
		for pair, want := range map[[2]string]codes.Code{
			{"2001:db8::", "2001:db8::1"}: codes.OK, {"2001:db9::", "2001:db8::1"}: codes.InvalidArgument,
			{"ann", "2001:db8::1"}: codes.InvalidArgument, {"2001:db8::", "vip"}: codes.InvalidArgument,
			{"10.0.0.0", "10.0.0.1"}: codes.InvalidArgument,
		} {
			part := &tkcoordv1.ChargePart{Policy: "small", Key: pair[0], Address: pair[1], Cost: 1}
			req := &tkcoordv1.ChargeRequest{Parts: []*tkcoordv1.ChargePart{part}}
			_, err := tkcoordv1.NewChargesClient(c.Conn()).Charge(t.Context(), req)
			if status.Code(err) != want {
				t.Errorf("the key %s with the address %s: got %v, want %v", pair[0], pair[1], err, want)
			}
		}
	})
}

// The callers of an edge have the role client, even if neither the edge nor the cluster authenticates anybody.
func TestEdgeServesOnlyApplications(t *testing.T) {
	runWithEdges(t, func(t *testing.T, c *testcluster.Cluster) {
		client := newEdgeClient(t, c)
		for path, body := range map[string]string{
			"/v1/status": "", "/v1/policies": "", "/v1/keys?policy=small": "",
			"/v1/keys/set":     `{"policy": "small", "key": "k", "limit": 9}`,
			"/v1/keys/unblock": checkBody("small", "k"), "/v1/reservations/cancel": `{"id": "x"}`,
		} {
			client.expect(path, body, `^403 .*send this request to a node`)
		}
		client.expect("/console/key?policy=small&key=k", "", `^404 `)
		client.expect("/v1/keys/reset", checkBody("small", "k"), `^403 .*REFUND_NOT_ALLOWED`)
		const refund = `{"policy": "small", "key": "k", "amount": 1`
		client.expect("/v1/keys/refund", refund+`}`, `^422 .*want the time in the charge's decision`)
		client.expect("/v1/keys/refund", refund+`, "charged_at_ms": "now"}`, `^403 .*REFUND_NOT_ALLOWED`)
		client.expect("/v1/key?policy=small&key=k", "", `^200 `)
		err := client.process.EnvoyConn().Invoke(t.Context(), "/throttlekit.v1.RateLimiter/Check", new(envoyv1.Entry), new(envoyv1.Entry))
		if status.Code(err) != codes.Unimplemented {
			t.Errorf("throttlekit.v1: got %v", err)
		}
	})
}

// An edge with a token serves only its holders, and never shows that token to the cluster.
func TestEdgeWithAToken(t *testing.T) {
	callers, _ := withEdgeCallers(t, false)
	runWithEdges(t, func(t *testing.T, c *testcluster.Cluster) {
		openToken := func(role access.Role, text string) *access.Callers {
			token, err := access.FixedToken(access.Identity{Name: string(role), Role: role}, text)
			all, openErr := access.OpenCallers("", nil, token)
			if err != nil || openErr != nil {
				t.Fatal(err, openErr)
			}
			return all
		}
		// The callers' token happens to be that of an operator at the cluster.
		client := newEdgeClient(t, c, withToken("the-token-of-edge"), func(cfg *server.EdgeConfig) {
			cfg.Callers = openToken(access.Client, "the-token-of-operator")
			cfg.MetricsCallers = openToken(access.Reader, "the-token-of-prometheus")
		})
		envoy := client.process.EnvoyConn()
		for token, isKnown := range map[string]bool{"": false, "the-token-of-edge": false, "the-token-of-operator": true} {
			client.token = token
			wantHTTP, wantEnvoy := `^401 `, "Unauthenticated"
			if isKnown {
				wantHTTP, wantEnvoy = `^200 `, "OK"
				client.expect("/v1/keys/reset", checkBody("small", "k"), `^403 .*REFUND_NOT_ALLOWED`)
			}
			client.expect("/v1/check", checkBody("small", "k"), wantHTTP)
			ctx := metadata.AppendToOutgoingContext(t.Context(), "authorization", "Bearer "+token)
			if got := askEnvoy(ctx, envoy, time.Second, "small", 1); got != wantEnvoy || client.metric("tkcoord_edge_ready") != -1 {
				t.Errorf("with the token %q, Envoy got %s, and tkcoord_edge_ready is %d", token, got, client.metric("tkcoord_edge_ready"))
			}
		}
		client.token = "the-token-of-prometheus"
		if ready := client.metric("tkcoord_edge_ready"); ready != 1 {
			t.Errorf("with the token for metrics, tkcoord_edge_ready is %d", ready)
		}
	}, callers)
}

func TestEdgeShowsMetricsOnlyToItsMachineByDefault(t *testing.T) {
	runWithEdges(t, func(t *testing.T, c *testcluster.Cluster) {
		client := newEdgeClient(t, c)
		client.web = c.HTTPClientAt("198.19.200.1")
		metrics, ready := client.send(client.process.ProbeURL()+"/metrics", ""), client.send(client.process.ProbeURL()+"/readyz", "")
		if !strings.HasPrefix(metrics, "403 ") || ready != "200 ok\n" {
			t.Errorf("another machine gets %.80q for the metrics, and %q for the readiness", metrics, ready)
		}
	})
}
