package rpc_test

import (
	"context"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/test/bufconn"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/ca"
	"github.com/tkcoord/tkcoord/internal/security/handshake"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/internal/security/secretfile"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/catalog"
	"github.com/tkcoord/tkcoord/server/guard"
	"github.com/tkcoord/tkcoord/server/internal/rpclimit"
	"github.com/tkcoord/tkcoord/transport"
)

// slowEdge is an Edge service whose exchanges take 100 ms and whose streams are idle.
type slowEdge struct {
	tkcoordv1.UnimplementedEdgeServer
}

func (slowEdge) Exchange(context.Context, *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
	time.Sleep(100 * time.Millisecond)
	return &tkcoordv1.ExchangeResponse{}, nil
}

func (slowEdge) Watch(_ *tkcoordv1.WatchRequest, stream tkcoordv1.Edge_WatchServer) error {
	<-stream.Context().Done()
	return nil
}

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func writeFile(t *testing.T, path, text string) {
	t.Helper()
	if err := os.WriteFile(path+".new", []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	if err := os.Rename(path+".new", path); err != nil {
		t.Fatal(err)
	}
}

// A connectionTest has a server with real TLS and authorization, on the clock of a synctest bubble.
type connectionTest struct {
	*testing.T
	certs  certificates
	node   *transport.Node
	guard  *guard.Guard
	client tkcoordv1.EdgeClient
	watch  chan error // receives the end of an idle stream
}

// issueShop writes the client's certificate. Called again, it renews the files.
func (c *connectionTest) issueShop(validity time.Duration) pki.Files {
	r := ca.Request{Dir: c.certs.dir, Cluster: "test", Name: "shop", Role: access.Edge, Validity: validity}
	return must(ca.IssueClient(r))
}

func (c *connectionTest) exchange() error {
	_, err := c.client.Exchange(c.Context(), &tkcoordv1.ExchangeRequest{})
	return err
}

// expectEnded checks that the idle stream has ended for the reason, that calls fail, and that the
// server closes the connection.
func (c *connectionTest) expectEnded(text string) {
	c.Helper()
	synctest.Wait()
	select {
	case err := <-c.watch:
		if reason.Of(err) != reason.Reconnect || !strings.Contains(err.Error(), text) {
			c.Errorf("the stream ended with %v, want %q", err, text)
		}
	default:
		c.Error("the idle stream is still open")
	}
	if c.exchange() == nil {
		c.Error("a call succeeded")
	}
	time.Sleep(time.Second) // Calls in flight get this long to finish.
	synctest.Wait()
	if open := c.guard.Certificates(); len(open) > 0 {
		c.Errorf("connections are still open: %v", open)
	}
}

// guardConfig returns the configuration of a further guard of a node.
func guardConfig(node *transport.Node) guard.Config {
	return guard.Config{
		Node: node, Catalog: catalog.New(node.Replica()), Log: slog.New(slog.DiscardHandler), IsReady: func() bool { return true },
		IsBacklogged: func(admission.Priority) bool { return false }, Denied: func(context.Context, string, string) {},
	}
}

// startConnectionTest connects a client whose certificate is valid for a minute. node only names the cluster.
func startConnectionTest(t *testing.T, node *transport.Node) *connectionTest {
	c := &connectionTest{T: t, node: node, certs: newCertificates(t), watch: make(chan error, 1)}
	log := slog.New(slog.DiscardHandler)
	files := must(ca.IssueNode(ca.Request{Dir: c.certs.dir, Cluster: "test", Name: "n1", Validity: time.Hour}))
	authority := must(os.ReadFile(files.CA))
	files.CA = filepath.Join(c.certs.dir, "server-ca.pem")
	writeFile(t, files.CA, string(authority))
	cfg := guardConfig(node)
	cfg.TLS = must(files.Open(log))
	if err := cfg.TLS.UseDenyList(must(pki.OpenDenyList(filepath.Join(c.certs.dir, pki.DenyListFile), false, log))); err != nil {
		t.Fatal(err)
	}
	c.guard = guard.New(cfg)
	server := c.guard.NewGRPCServer(rpclimit.ServerOptions(wire.MaxMessage)...)
	tkcoordv1.RegisterEdgeServer(server, slowEdge{})
	listener := bufconn.Listen(1 << 16)
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(server.Stop)
	conn := must(grpc.NewClient("passthrough:///localhost", grpc.WithDisableRetry(),
		grpc.WithTransportCredentials(must(c.issueShop(time.Minute).Open(log)).Credentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return listener.DialContext(ctx) })))
	t.Cleanup(func() { _ = conn.Close() })
	c.client = tkcoordv1.NewEdgeClient(conn)
	stream := must(c.client.Watch(t.Context(), &tkcoordv1.WatchRequest{}))
	go func() {
		_, err := stream.Recv()
		c.watch <- err
	}()
	if err := c.exchange(); err != nil {
		t.Fatal(err)
	}
	return c
}

func TestOpenConnections(t *testing.T) {
	t.Parallel()
	node := startNodes(t, 1, failoverPolicies, nil).nodes[0].node
	for name, test := range map[string]func(*connectionTest){
		"expired": func(c *connectionTest) {
			time.Sleep(59 * time.Second)
			if err := c.exchange(); err != nil || len(c.watch) > 0 {
				c.Fatalf("access ended before the certificate expired: %v", err)
			}
			time.Sleep(810 * time.Millisecond)
			c.expectEnded("expired at")
		},
		"revoked": func(c *connectionTest) {
			serial := c.guard.Certificates()[0].Serial
			writeFile(c.T, filepath.Join(c.certs.dir, pki.DenyListFile), "serial "+serial)
			time.Sleep(2 * time.Second)
			c.expectEnded("revoked")
			isRevoked := func(e handshake.Entry) bool { return e.Name == "shop" && strings.Contains(e.Reason(), serial) }
			if r := c.node.Handshakes().Entries(); !slices.ContainsFunc(r, isRevoked) { // The cases share the node.
				c.Errorf("refusals: %v, want the revoked certificate", r)
			}
		},
		"authority removed": func(c *connectionTest) {
			other := must(os.ReadFile(filepath.Join(newCertificates(c.T).dir, "ca.pem")))
			writeFile(c.T, filepath.Join(c.certs.dir, "server-ca.pem"), string(other))
			time.Sleep(2 * time.Second)
			c.expectEnded("unknown authority")
		},
		"renewed": func(c *connectionTest) {
			c.issueShop(time.Hour)
			time.Sleep(50 * time.Second)
			var calls sync.WaitGroup
			var failed atomic.Int32
			for range 500 { // for 15 s, so that calls are in flight at every moment around the expiry
				calls.Go(func() {
					if err := c.exchange(); err != nil && failed.Add(1) == 1 {
						c.Errorf("a call failed: %v", err)
					}
				})
				time.Sleep(30 * time.Millisecond)
			}
			calls.Wait()
			if len(c.watch) == 0 {
				c.Error("the stream of the old certificate is still open")
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { test(startConnectionTest(t, node)) })
		})
	}
}

// Idle streams end when the token, the role, the policies or the secret that they depend on change.
func TestStreamsEndWithTheirAuthorization(t *testing.T) {
	t.Parallel() // The test mostly waits.
	path := filepath.Join(t.TempDir(), "callers.yaml")
	const unchanged = `
- {name: nodes, role: node, token: nodes-0123456789abcdef}
- {name: ann, role: operator, token: ann-0123456789abcdef}
- {name: kept, role: edge, token: kept-0123456789abcdef}
- {name: board, role: reader, token: board-0123456789abcdef}
`
	writeFile(t, path, unchanged+`
- {name: nodes, role: node, token: oldnode-0123456789abcdef}
- {name: withdrawn, role: edge, token: withdrawn-0123456789abcdef}
- {name: demoted, role: operator, token: demoted-0123456789abcdef}
- {name: confined, role: edge, token: confined-0123456789abcdef}
`)
	var secret atomic.Value
	secret.Store("old")
	n := startNodes(t, 1, contractPolicies, func(c *server.Config) {
		c.Callers = must(access.OpenCallers(path, c.Node.Log))
		c.MonitorSecrets = func() []string { return []string{secret.Load().(string)} }
	}).nodes[0]
	ctx, cancel := context.WithTimeout(metadata.AppendToOutgoingContext(t.Context(), reason.MonitorSecretHeader, "old"), 30*time.Second)
	defer cancel()
	as := func(name string) *grpc.ClientConn {
		conn := must(grpc.NewClient("passthrough:///"+n.cfg.GRPCAddress, grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithPerRPCCredentials(secretfile.FixedToken(name+"-0123456789abcdef"))))
		t.Cleanup(func() { _ = conn.Close() })
		return conn
	}
	watches := make(map[string]tkcoordv1.Edge_WatchClient)
	for _, name := range []string{"kept", "withdrawn", "demoted", "confined"} {
		watches[name] = must(tkcoordv1.NewEdgeClient(as(name)).Watch(ctx, &tkcoordv1.WatchRequest{EdgeId: "e"}))
		must(watches[name].Recv())
	}
	monitor := must(throttlekitv1.NewMonitorClient(as("board")).Watch(ctx, &throttlekitv1.WatchRequest{}))
	must(monitor.Header())
	relay := must(tkcoordv1.NewRelayClient(as("oldnode")).Run(ctx))
	if err := relay.Send(&tkcoordv1.ForwardRequest{Calls: []*tkcoordv1.ForwardedCall{{}}}); err != nil {
		t.Fatal(err)
	}
	must(relay.Recv())

	secret.Store("new")
	writeFile(t, path, unchanged+`
- {name: demoted, role: reader, token: demoted-0123456789abcdef}
- {name: confined, role: edge, token: confined-0123456789abcdef, policies: [window]}
`)
	for name, want := range map[string]codes.Code{
		"withdrawn": codes.Unauthenticated, "demoted": codes.PermissionDenied, "confined": codes.Unavailable,
	} {
		_, err := watches[name].Recv()
		expectCode(t, name, err, want)
	}
	_, err := monitor.Recv()
	expectCode(t, "with a withdrawn secret", err, codes.Unauthenticated)
	if _, err := relay.Recv(); err == nil || ctx.Err() != nil {
		t.Errorf("the relay stream of a withdrawn node token did not end: %v", err)
	}
	must(tkcoordv1.NewAdminClient(as("ann")).ApplyPolicies(ctx,
		&tkcoordv1.ApplyPoliciesRequest{Delete: []string{"bucket"}, ForgetUsage: []string{"*"}}))
	if _, err := watches["kept"].Recv(); err != nil {
		t.Errorf("the stream of an unchanged caller ended: %v", err)
	}
}
