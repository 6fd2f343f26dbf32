package rpc_test

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/handshake"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/internal/security/secretfile"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
)

// An edge can neither impersonate an edge with another certificate nor lease credits under a policy
// that its certificate does not allow. The permitted requests in the same exchange still succeed.
func TestEdgeOfACertificate(t *testing.T) {
	t.Parallel() // The test mostly waits.
	certs := newCertificates(t)
	for _, n := range startSecure(t, certs, 2, contractPolicies, nil).nodes {
		// One node is the leader, and the other forwards.
		t.Run(n.cfg.ID, func(t *testing.T) { edgeOfACertificate(t, certs, n) })
	}
}

// startSecure is like startNodes, but gives each node a certificate for its name.
func startSecure(t *testing.T, certs certificates, n int, policies string, setup func(*server.Config)) *testNodes {
	t.Helper()
	i := 0
	return startNodes(t, n, policies, func(c *server.Config) {
		i++
		c.GRPCTLS = certs.of(fmt.Sprintf("n%d", i), access.Node)
		if setup != nil {
			setup(c)
		}
	})
}

// exchangeWithRetry makes an exchange, and retries until there is a leader.
func exchangeWithRetry(t *testing.T, c tkcoordv1.EdgeClient, req *tkcoordv1.ExchangeRequest) *tkcoordv1.ExchangeResponse {
	t.Helper()
	res, err := whenAvailable(t, func() (*tkcoordv1.ExchangeResponse, error) { return c.Exchange(t.Context(), req) })
	if err != nil {
		t.Fatal(err)
	}
	return res
}

func edgeOfACertificate(t *testing.T, certs certificates, n *testNode) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	shop, other := tkcoordv1.NewEdgeClient(n.as(certs.of("shop", access.Edge, "window"))),
		tkcoordv1.NewEdgeClient(n.as(certs.of("other", access.Edge)))
	ask := func(incarnation, seq, session uint64) *tkcoordv1.ExchangeRequest {
		return &tkcoordv1.ExchangeRequest{EdgeId: "pod-" + n.cfg.ID, Incarnation: incarnation, Session: session, Seq: seq,
			LeaseRequests: []*tkcoordv1.LeaseRequest{
				{Policy: "global", Key: "k", Need: 1, Want: 1}, {Policy: "window", Key: "k", Need: 1, Want: 1},
				{Policy: "nowhere", Key: "k", Need: 1, Want: 1},
			}}
	}
	first := exchangeWithRetry(t, shop, ask(1, 1, 0))
	if len(first.LeaseResponses) != 3 || first.LeaseResponses[1].GetGranted() != 1 {
		t.Fatalf("responses %v, want a grant of the second", first.LeaseResponses)
	}
	for _, i := range []int{0, 2} {
		if p := first.LeaseResponses[i].GetProblem(); p.GetReason() != tkcoordv1.Reason_REASON_UNKNOWN_POLICY ||
			!strings.Contains(p.Message, "shop may not use the policy") {
			t.Errorf("response %d is %v, want that it is not its policy", i, first.LeaseResponses[i])
		}
	}
	exchangeWithRetry(t, other, ask(2, 1, 0))
	// The session survives, although another caller has used the same edge_id.
	exchangeWithRetry(t, shop, ask(1, 2, first.Session))

	checks := throttlekitv1.NewRateLimiterClient(n.as(certs.of("shop", access.Client, "window")))
	if _, err := checks.Check(ctx, &throttlekitv1.CheckRequest{Policy: "window", Key: "k"}); err != nil {
		t.Error(err)
	}
	if _, err := checks.Check(ctx, &throttlekitv1.CheckRequest{Policy: "global", Key: "k"}); status.Code(err) != codes.PermissionDenied {
		t.Errorf("a check of another policy: %v", err)
	}
}

// The caller header is trusted only if a node sends it.
func TestOnlyNodesMayNameACaller(t *testing.T) {
	certs := newCertificates(t)
	ann := &incoming.Caller{
		Identity: access.Identity{Name: "ann", Role: access.Operator}, Via: incoming.ByCertificate, Address: "10.0.0.9:1",
	}
	sent, _ := metadata.FromOutgoingContext(incoming.ForwardContext(incoming.WithCaller(t.Context(), ann), "n9", 0))
	n := startNodes(t, 1, failoverPolicies, func(c *server.Config) { c.GRPCTLS = certs.of("n1", access.Node) }).nodes[0]
	for role, want := range map[access.Role]string{access.Node: "ann", access.Operator: "x1", access.Client: "x1", access.None: "x1"} {
		serving, dialled := net.Pipe()
		go func() {
			_, _, _ = certs.of("x1", role).Credentials().ClientHandshake(t.Context(), "localhost", dialled)
		}()
		conn, info, err := n.Guard().Credentials(handshake.GRPC).ServerHandshake(serving)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _, _ = dialled.Close(), conn.Close() })
		ctx := peer.NewContext(metadata.NewIncomingContext(t.Context(), sent), &peer.Peer{Addr: &net.TCPAddr{}, AuthInfo: info})
		if id, err := n.Guard().Authorize(ctx, grpc_health_v1.Health_Check_FullMethodName, ""); err != nil || id.Name != want {
			t.Errorf("as %q it is %+v, %v; want %s", role, id, err, want)
		}
	}
}

// A lenient node cannot be used to bypass the leader, because the leader also authorizes forwarded
// calls. The audit records name the caller, its address and the node that received the request.
// Only nodes may forward on behalf of another caller.
func TestLeaderAuthorizesRelayedCalls(t *testing.T) {
	t.Parallel() // The test mostly waits.
	certs := newCertificates(t)
	warns := false
	// Only the second node is lenient.
	c := startSecure(t, certs, 2, contractPolicies, func(c *server.Config) { c.Lenient, warns = warns, true })
	strict, lenient := c.nodes[0], c.nodes[1]
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	within(t, "the strict node leads", func() bool {
		// This fails if the strict node already leads. Other failures are retried.
		_ = lenient.node.Transfer(ctx, strict.cfg.ID)
		return strict.node.Status().Leading
	})
	ann := &incoming.Caller{
		Identity: access.Identity{Name: "ann", Role: access.Operator}, Via: incoming.ByCertificate, Address: "10.0.0.9:1",
	}
	asAnn := metadata.AppendToOutgoingContext(ctx, incoming.CallerHeader, string(must(proto.Marshal(ann.ToProto()))))
	for _, asked := range c.nodes {
		shop := throttlekitv1.NewRateLimiterClient(asked.as(certs.of("shop", access.Client, "window")))
		board := asked.as(certs.of("board", access.Reader))
		check := func(c throttlekitv1.RateLimiterClient, policy string) error {
			_, err := c.Check(ctx, &throttlekitv1.CheckRequest{Policy: policy, Key: "k"})
			return err
		}
		apply := func(ctx context.Context, conn *grpc.ClientConn) error {
			_, err := tkcoordv1.NewAdminClient(conn).ApplyPolicies(ctx, &tkcoordv1.ApplyPoliciesRequest{Delete: []string{"nowhere"}})
			return err
		}
		for what, err := range map[string]error{
			"another policy":         check(shop, "global"),
			"a check by a reader":    check(throttlekitv1.NewRateLimiterClient(board), "window"),
			"a change by a reader":   apply(ctx, board),
			"a change in ann's name": apply(asAnn, board),
		} {
			if status.Code(err) != codes.PermissionDenied {
				t.Errorf("%s, asked of %s: %v", what, asked.cfg.ID, err)
			}
		}
		if err := check(shop, "window"); err != nil {
			t.Errorf("its own policy, asked of %s: %v", asked.cfg.ID, err)
		}
		if err := apply(ctx, asked.as(certs.of("ann", access.Operator))); status.Code(err) != codes.NotFound {
			t.Errorf("a change by ann, asked of %s: %v", asked.cfg.ID, err)
		}
	}
	var seen map[string]int
	within(t, "the six changes have audit records", func() bool { // Denied requests are recorded in the background.
		records := 0
		seen = map[string]int{}
		strict.node.Replica().Query(func(m *fsm.Machine) {
			m.Audits(0, func(r *fsm.AuditRecord) bool {
				if r.What == "policy apply" && strings.HasPrefix(r.From, "127.0.0.1:") && r.Auth == incoming.ByCertificate {
					seen[fmt.Sprintf("%s %s at %s, denied %v", r.Who, r.Role, r.Node, r.Denied)]++
					records++
				}
				return true
			})
		})
		return records >= 6
	})
	if want := map[string]int{
		"board reader at n1, denied true": 2, "board reader at n2, denied true": 2,
		"ann operator at n1, denied false": 1, "ann operator at n2, denied false": 1,
	}; !maps.Equal(seen, want) {
		t.Errorf("the audit log has %v, want %v", seen, want)
	}
	refused := map[string]int64{}
	for _, r := range strict.Guard().Refusals() {
		refused[r.Name+" "+path.Base(r.Method)] = r.Calls
	}
	if want := map[string]int64{"shop Check": 2, "board Check": 2, "board ApplyPolicies": 4}; !maps.Equal(refused, want) {
		t.Errorf("the leader refused %v, want %v", refused, want)
	}
}

// If TLS is terminated in front of the nodes, tokens authenticate the callers, including other
// nodes. Callers without a valid token are refused, and only nodes may use the Relay service.
func TestTokens(t *testing.T) {
	t.Parallel() // The test mostly waits.
	path := filepath.Join(t.TempDir(), "callers.yaml")
	if err := os.WriteFile(path, []byte(`
- {name: nodes, role: node, token: nodes-0123456789}
- {name: ann, role: operator, token: ann-0123456789ab}
- {name: shop, role: client, token: shop-0123456789a}
`), 0o600); err != nil {
		t.Fatal(err)
	}
	callers, err := access.OpenCallers(path, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	c := startNodes(t, 2, contractPolicies, func(c *server.Config) { c.Callers = callers })
	follower := c.follower()
	as := func(token string) *grpc.ClientConn {
		options := []grpc.DialOption{grpc.WithTransportCredentials(insecure.NewCredentials())}
		if token != "" {
			options = append(options, grpc.WithPerRPCCredentials(credentials.PerRPCCredentials(secretfile.FixedToken(token))))
		}
		conn, err := grpc.NewClient("passthrough:///"+follower.cfg.GRPCAddress, options...)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { conn.Close() })
		return conn
	}
	for token, want := range map[string][3]codes.Code{
		// The codes are those of Check, ApplyPolicies and Relay.Run.
		"":                 {codes.Unauthenticated, codes.Unauthenticated, codes.Unauthenticated},
		"ann-0123456789":   {codes.Unauthenticated, codes.Unauthenticated, codes.Unauthenticated},
		"shop-0123456789a": {codes.OK, codes.PermissionDenied, codes.PermissionDenied},
		"ann-0123456789ab": {codes.OK, codes.OK, codes.PermissionDenied},
	} {
		conn := as(token)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		_, err1 := throttlekitv1.NewRateLimiterClient(conn).Check(ctx, &throttlekitv1.CheckRequest{Policy: "window", Key: "k"})
		_, err2 := tkcoordv1.NewAdminClient(conn).ApplyPolicies(ctx, &tkcoordv1.ApplyPoliciesRequest{})
		err3 := callEmpty(t, conn, tkcoordv1.Relay_Run_FullMethodName)
		if got := [3]codes.Code{status.Code(err1), status.Code(err2), status.Code(err3)}; got != want {
			t.Errorf("with the token %q: %v, %v, %v; want %v", token, err1, err2, err3, want)
		}
	}
	if said := c.said.String(); strings.Contains(said, "0123456789") {
		t.Error("a log has a token")
	}
}

// A lenient node allows every method except those reserved for nodes, and records the calls that it
// would have refused.
func TestOnlyWarns(t *testing.T) {
	t.Parallel() // The test mostly waits.
	certs := newCertificates(t)
	n := startNodes(t, 1, failoverPolicies, func(c *server.Config) {
		c.GRPCTLS, c.Lenient, c.HTTPAddress = certs.of("n1", access.Node), true, "127.0.0.1:0"
	}).nodes[0]
	conn := n.as(certs.of("old", access.None))
	for range 2 {
		if err := callEmpty(t, conn, tkcoordv1.Admin_ApplyPolicies_FullMethodName); err != nil {
			t.Error(err)
		}
	}
	if err := callEmpty(t, conn, tkcoordv1.Node_Stats_FullMethodName); status.Code(err) != codes.PermissionDenied {
		t.Errorf("a call between nodes: %v", err)
	}
	n.expectMetric("tkcoord_access_refused_total", `enforced="false"`, 2)
	n.expectMetric("tkcoord_access_refused_total", `enforced="true"`, 1)
	res, err := tkcoordv1.NewAccessClient(n.as(certs.of("ann", access.Reader))).Refused(t.Context(), &tkcoordv1.RefusedRequest{})
	if err != nil {
		t.Fatal(err)
	}
	if len(res.Refusals) != 2 || res.Refusals[0].WasServed == res.Refusals[1].WasServed { // Only nodes may ever call Stats.
		t.Fatalf("%v, want two", res)
	}
	i := slices.IndexFunc(res.Refusals, func(r *tkcoordv1.Refusal) bool { return r.Method == tkcoordv1.Admin_ApplyPolicies_FullMethodName })
	if r := res.Refusals[i]; r.Name != "old" || r.Calls != 2 || !strings.Contains(r.Reason, "ApplyPolicies needs the role operator") ||
		!strings.Contains(r.Reason, "tkcoord://test/") {
		t.Errorf("%v", r)
	}
}

// A node with TLS serves a caller that has a token and no certificate. That must not open it to anybody else, even
// if it only warns about roles.
func TestTokensOverTLS(t *testing.T) {
	t.Parallel() // The test mostly waits.
	certs, path := newCertificates(t), filepath.Join(t.TempDir(), "callers.yaml")
	if err := os.WriteFile(path, []byte(`
- {name: nodes, role: node, token: nodes-0123456789}
- {name: shop, role: client, token: shop-0123456789a}
`), 0o600); err != nil {
		t.Fatal(err)
	}
	callers, err := access.OpenCallers(path, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	creds, err := pki.ServerOnlyCredentials(filepath.Join(certs.dir, "ca.pem"))
	if err != nil {
		t.Fatal(err)
	}
	nodeCert := certs.of("n1", access.Node)
	for _, lenient := range []bool{false, true} {
		configure := func(c *server.Config) { c.GRPCTLS, c.Callers, c.Lenient = nodeCert, callers, lenient }
		follower := startNodes(t, 2, contractPolicies, configure).follower()
		conn, err := grpc.NewClient("passthrough:///"+follower.cfg.GRPCAddress, grpc.WithTransportCredentials(creds))
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { conn.Close() })
		// The calls share a connection, to which the first token must give no role.
		for i, token := range []string{"shop-0123456789a", "", "shop-0123456789b", "nodes-0123456789"} {
			want := codes.Unauthenticated
			if i == 0 {
				want = codes.OK
			}
			req := &throttlekitv1.CheckRequest{Policy: "window", Key: "k"}
			_, err := throttlekitv1.NewRateLimiterClient(conn).Check(t.Context(), req, grpc.PerRPCCredentials(secretfile.FixedToken(token)))
			if status.Code(err) != want {
				t.Errorf("lenient %t, token %q: got %v, want %v", lenient, token, err, want)
			}
		}
	}
}
