package server_test

import (
	"bufio"
	"bytes"
	"cmp"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"reflect"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/ca"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/internal/security/preauth"
	"github.com/tkcoord/tkcoord/internal/testing/catest"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/admission"
)

const strangersPolicies = "version: 2\npolicies: {api: {limit: 1000000, period: 1h}}"

// enableListeners returns the values of all fields of a configuration whose names end in Address, after it has filled the
// empty ones. A new listener is therefore tested without a change of this file. The addresses in Config.Node are left out,
// because they are only advertised. TestOnlyTheServerListens in package repotest ensures that there are no other listeners.
func enableListeners(config reflect.Value, host string, found []string) []string {
	for field, value := range config.Fields() {
		if field.Type.Kind() == reflect.String && strings.HasSuffix(field.Name, "Address") {
			value.SetString(cmp.Or(value.String(), fmt.Sprint(host, ":", 7800+len(found))))
			found = append(found, value.String())
		} else if field.Type.Kind() == reflect.Struct && field.IsExported() && field.Name != "Node" {
			found = enableListeners(value, host, found)
		}
	}
	return found
}

// openCallers returns the tokens of the nodes, of the clients shop and bank, and of an operator.
func openCallers(t *testing.T) *access.Callers {
	t.Helper()
	path := filepath.Join(t.TempDir(), "callers.yaml")
	text := "- {name: nodes, role: node, token: token-of-the-nodes}\n- {name: shop, role: client, token: token-of-the-shop}\n" +
		"- {name: bank, role: client, token: token-of-the-bank}\n- {name: ann, role: operator, token: token-of-the-operator}\n"
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	callers, err := access.OpenCallers(path, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	return callers
}

// A strangersTest is a cluster whose first node has all listeners. Strangers and callers have the same address.
type strangersTest struct {
	*testing.T
	cluster *testcluster.Cluster
	// config is that of the first node, and listeners has the addresses of its listeners.
	config    server.Config
	listeners []string
	// certs is the directory of the certificate authority.
	certs string
}

// newStrangersTest starts a cluster. mode is "tls", "tokens", "tls and tokens" or "anonymous". adjust changes the
// configuration of each node.
func newStrangersTest(t *testing.T, mode string, nodes int, adjust ...func(*server.Config)) *strangersTest {
	test := &strangersTest{T: t, certs: t.TempDir()}
	configure := func(cfg *server.Config) {
		host, _, _ := net.SplitHostPort(cfg.GRPCAddress)
		listeners := enableListeners(reflect.ValueOf(cfg).Elem(), host, []string{cfg.Node.Gossip.Bind})
		cfg.Node.Gossip.SecretKeys = func() [][]byte { return [][]byte{bytes.Repeat([]byte{1}, 16)} }
		if strings.Contains(mode, "tls") {
			cfg.GRPCTLS = openTLS(t, catest.Node(t, test.certs, cfg.Node.ID, host))
			cfg.Node.TLS = cfg.GRPCTLS
		}
		if strings.Contains(mode, "tokens") {
			cfg.Callers = openCallers(t)
		}
		for _, change := range adjust {
			change(cfg)
		}
		if test.listeners == nil {
			test.config, test.listeners = *cfg, listeners
		}
	}
	test.cluster = testcluster.NewCluster(t, strangersPolicies, testcluster.WithNodes(nodes), testcluster.WithServerConfig(configure))
	time.Sleep(time.Second) // The Envoy listener opens shortly after the node is ready.
	return test
}

// get returns the status of a request on a new connection, or 0 if the request fails.
func (t *strangersTest) get(address, path string) int {
	client := t.cluster.HTTPClient()
	defer client.CloseIdleConnections()
	res, err := client.Get("http://" + address + path)
	if err != nil {
		return 0
	}
	defer res.Body.Close()
	return res.StatusCode
}

// check makes a strict check with the token of the shop.
func (t *strangersTest) check(conn *grpc.ClientConn) {
	t.Helper()
	ctx := metadata.AppendToOutgoingContext(t.Context(), "authorization", "Bearer token-of-the-shop")
	res, err := throttlekitv1.NewRateLimiterClient(conn).Check(ctx, &throttlekitv1.CheckRequest{Policy: "api", Key: "k"})
	if !res.GetDecision().GetAllowed() {
		t.Errorf("Check = %v, %v", res, err)
	}
}

// isOpen reports whether the node has not closed conn.
func isOpen(conn net.Conn) bool {
	_ = conn.SetReadDeadline(time.Now().Add(time.Microsecond))
	_, err := io.Copy(io.Discard, conn)
	return errors.Is(err, os.ErrDeadlineExceeded)
}

func countOpen(conns []net.Conn) (open int) {
	for _, conn := range conns {
		if isOpen(conn) {
			open++
		}
	}
	return open
}

// connectMany opens n connections that send the text first.
func (t *strangersTest) connectMany(address string, n int, first string) (conns []net.Conn) {
	t.Helper()
	dial := t.cluster.HTTPClient().Transport.(*http.Transport).DialContext
	for i := range n {
		if i%100 == 0 {
			synctest.Wait() // The node empties its backlog.
		}
		conn, err := dial(t.Context(), "tcp", address)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = conn.Close() })
		if first != "" {
			_, _ = io.WriteString(conn, first) // The node may close the connection at any time.
		}
		conns = append(conns, conn)
	}
	synctest.Wait()
	return conns
}

// While silent connections fill all listeners of a node, its peers reconnect, and its callers and probes are served.
func TestSilentConnectionsKeepNobodyOut(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		test := newStrangersTest(t, "tokens", 3)
		nodes := test.cluster.Nodes
		nodes[1].Kill()
		nodes[2].Kill()
		begin := time.Now()
		for _, address := range test.listeners {
			test.connectMany(address, preauth.ClientSlots, "")
		}
		nodes[2].Start() // A quorum needs connections in both directions between this node and the first.
		test.check(nodes[0].Conn())
		test.check(nodes[2].Conn())
		if got := test.get(test.config.HTTPAddress, "/healthz"); got != http.StatusOK {
			t.Errorf("/healthz has the status %d", got)
		}
		if took := time.Since(begin); took >= 5*time.Second {
			t.Errorf("the cluster was back only after %v, when the silent connections had timed out", took)
		}
	})
}

// A connection leaves the preauth.Limiter with the first token, or with its first request if the node needs none. A
// connection that only checks the node's health stays under the limiter, but is not closed while it is in use.
func TestWhenConnectionsLeaveTheLimiter(t *testing.T) {
	t.Parallel()
	for _, mode := range []string{"tokens", "anonymous"} {
		synctest.Test(t, func(t *testing.T) {
			test := newStrangersTest(t, mode, 1)
			caller, unused, probe := test.cluster.Conn(), test.cluster.Conn(), test.cluster.EnvoyConn()
			test.check(caller)
			unused.Connect()
			const request = "GET /v1/policies HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer token-of-%s\r\n\r\n"
			known := test.connectMany(test.config.API.Address, 1, fmt.Sprintf(request, "the-shop"))[0]
			unknown := test.connectMany(test.config.API.Address, 1, fmt.Sprintf(request, "nobody"))[0]
			time.Sleep(2 * preauth.Timeout)
			isReady := func(conn *grpc.ClientConn) bool { return conn.GetState() == connectivity.Ready }
			if !isReady(unused) || !isOpen(unknown) {
				t.Errorf("%s: a connection that speaks the protocol was closed before the idle timeout", mode)
			}
			padded := metadata.AppendToOutgoingContext(t.Context(), "padding", strings.Repeat("~", preauth.MaxBytes/32))
			for range 64 {
				if _, err := grpc_health_v1.NewHealthClient(probe).Check(padded, nil); err != nil {
					t.Fatalf("%s: %v", mode, err)
				}
			}
			time.Sleep(2 * time.Second)
			test.connectMany(test.config.GRPCAddress, preauth.ClientSlots, "")
			got := []bool{isReady(caller), isOpen(known), isReady(unused), isReady(probe), isOpen(unknown)}
			if all := mode == "anonymous"; !slices.Equal(got, []bool{true, true, false, all, all}) {
				t.Errorf("%s: after a flood, these connections are open: %v", mode, got)
			}
		})
	}
}

// A certificate releases a connection only if it has a role, and the console renders nothing for any other.
func TestCertificateWithoutRoleIsAStranger(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		test := newStrangersTest(t, "tls", 1)
		reader, err := ca.IssueClient(ca.Request{Dir: test.certs, Cluster: "test", Name: "board", Role: access.Reader, Validity: time.Hour})
		if err != nil {
			t.Fatal(err)
		}
		for files, hasRole := range map[pki.Files]bool{reader: true, catest.Client(t, test.certs, "other"): false} {
			cfg := openTLS(t, files).ClientConfig()
			cfg.ServerName, cfg.NextProtos = "n1.test.tkcoord", []string{"h2"}
			idle := tls.Client(test.connectMany(test.config.GRPCAddress, 1, "")[0], cfg)
			if err := idle.Handshake(); err != nil {
				t.Fatal(err)
			}
			time.Sleep(preauth.Timeout + time.Second)
			if isOpen(idle) != hasRole {
				t.Errorf("%s: the connection is open after the timeout: %v", files.Cert, !hasRole)
			}

			cfg.NextProtos = nil
			browser := tls.Client(test.connectMany(test.config.API.Address, 1, "")[0], cfg)
			send("GET / HTTP/1.0\r\n\r\n")(browser)
			page, _ := io.ReadAll(browser) // The node closes the connection without a TLS alert.
			if bytes.Contains(page, []byte("<html")) != hasRole || bytes.HasPrefix(page, []byte("HTTP/1.0 403")) == hasRole {
				t.Errorf("%s got the page %.1000q", files.Cert, page)
			}
		}
	})
}

// Requests whose bodies do not arrive are no work in progress. They count against their caller's memory, and end by themselves.
func TestSlowBodies(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		small := testcluster.WithServerConfig(func(cfg *server.Config) { cfg.Limits.RequestBytes = 1 << 20 })
		test := &strangersTest{T: t, cluster: testcluster.NewCluster(t, strangersPolicies, small)}
		node := test.cluster.Nodes[0]
		for method, conn := range map[string]*grpc.ClientConn{
			throttlekitv1.RateLimiter_Check_FullMethodName: node.Conn(), envoyv1.ShouldRateLimit: node.EnvoyConn(),
		} {
			const calls = 200
			ended := make(chan codes.Code, calls)
			for i := range calls {
				stream, err := conn.NewStream(t.Context(), &grpc.StreamDesc{ClientStreams: true}, method)
				if err != nil {
					t.Fatal(err)
				}
				if i%2 == 0 { // The request arrives, but its stream does not end.
					_ = stream.SendMsg(new(throttlekitv1.CheckRequest)) // RecvMsg returns the status.
				}
				go func() { ended <- status.Code(stream.RecvMsg(new(throttlekitv1.CheckResponse))) }()
			}
			posts := test.connectMany(node.Server().APIAddr().String(), calls,
				"POST /v1/check HTTP/1.1\r\nHost: localhost\r\nContent-Length: 100\r\n\r\n{")
			time.Sleep(time.Second)
			if refused := len(ended); refused == 0 || refused == calls || <-ended != codes.ResourceExhausted {
				t.Fatalf("%s: %d of %d calls have ended, want those refused that exceed the memory", method, refused, calls)
			}
			if stats := node.Server().Guard().Gate().Stats(admission.Normal); stats.InProgress+stats.Waiting > 0 {
				t.Errorf("%s: the gate has %+v", method, stats)
			}
			test.check(node.Conn())
			time.Sleep(admission.ArrivalTimeout)
			if len(ended) != calls-1 || countOpen(posts) > 0 {
				t.Errorf("%s: %d calls and %d HTTP requests are open after the timeout", method, calls-1-len(ended), countOpen(posts))
			}
		}
	})
}

// A complete request counts against its caller's memory while the client does not end its stream.
func TestRequestsOfOpenStreamsTakeMemory(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const memory, size, calls = 4 << 20, 200 << 10, 40
		small := testcluster.WithServerConfig(func(cfg *server.Config) { cfg.Limits.RequestBytes = memory })
		test := &strangersTest{T: t, cluster: testcluster.NewCluster(t, strangersPolicies, small)}
		conn := test.cluster.Conn()
		var refused atomic.Int64
		for i := range calls {
			// The compression keeps the request from being charged while it arrives.
			stream, err := conn.NewStream(t.Context(), &grpc.StreamDesc{ClientStreams: true},
				throttlekitv1.RateLimiter_Check_FullMethodName, grpc.UseCompressor(gzip.Name))
			if err != nil {
				t.Fatal(err)
			}
			_ = stream.SendMsg(&throttlekitv1.CheckRequest{Policy: "api", Key: strings.Repeat("k", size)}) // RecvMsg returns the status.
			synctest.Wait()
			go func() {
				time.Sleep(time.Second + time.Duration(i)*20*time.Millisecond) // The gate has room for one request at a time.
				_ = stream.CloseSend()                                         // It never fails.
				if status.Code(stream.RecvMsg(new(throttlekitv1.CheckResponse))) == codes.ResourceExhausted {
					refused.Add(1)
				}
			}()
		}
		time.Sleep(2 * time.Second)
		if kept := calls - refused.Load(); kept == 0 || kept*size > memory {
			t.Errorf("the node has kept %d requests of %d bytes, and has %d bytes for requests", kept, size, memory)
		}
		test.check(conn)
	})
}

// The requests of a stranger are throttled on every listener that serves them.
func TestRequestsOfStrangersAreThrottled(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		test := newStrangersTest(t, "tokens", 1)
		conn, envoy, client := test.cluster.Conn(), test.cluster.EnvoyConn(), test.cluster.HTTPClient()
		get := func(address string) {
			if res, err := client.Get("http://" + address + "/healthz"); err == nil {
				_, _ = io.Copy(io.Discard, res.Body)
				_ = res.Body.Close()
			}
		}
		for name, request := range map[string]func(){
			"grpc":  func() { _, _ = grpc_health_v1.NewHealthClient(conn).Check(t.Context(), nil) },
			"envoy": func() { _ = envoy.Invoke(t.Context(), envoyv1.ShouldRateLimit, &envoyv1.RateLimitRequest{}, nil) },
			"api":   func() { get(test.config.API.Address) },
			"http":  func() { get(test.config.HTTPAddress) },
		} {
			time.Sleep(time.Second)
			// Each pair of processors serves a burst of 250 requests, and then 500 a second.
			begin := time.Now()
			for range 500 * max(1, runtime.GOMAXPROCS(0)/2) {
				request()
			}
			if took := time.Since(begin); took < 400*time.Millisecond {
				t.Errorf("%s has served the requests in %v", name, took)
			}
		}
	})
}

// A flood of scrapes causes one gathering a second, no response is older than its request, and the probes are answered.
func TestFloodOfScrapes(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		test, counter := newStrangersTest(t, "anonymous", 1), new(gatheringCounter)
		test.cluster.Nodes[0].Server().Registerer().MustRegister(counter)
		const seconds = 10
		end := time.Now().Add(seconds * time.Second)
		var flood sync.WaitGroup
		var served atomic.Int64
		for range 90 {
			flood.Go(func() {
				for time.Now().Before(end) {
					before := counter.Load()
					if test.get(test.config.HTTPAddress, "/metrics") == http.StatusOK {
						served.Add(1)
						if counter.Load() == before {
							t.Error("a response has metrics from before its request")
							return
						}
					}
				}
			})
		}
		time.Sleep(seconds / 2 * time.Second)
		for path, want := range map[string]int{"/healthz": 200, "/readyz": 200, "/safez": 503} {
			begin := time.Now()
			if got := test.get(test.config.HTTPAddress, path); got != want || time.Since(begin) > 100*time.Millisecond {
				t.Errorf("%s has the status %d after %v", path, got, time.Since(begin))
			}
		}
		flood.Wait()
		total := int64(seconds + preauth.MaxWait/time.Second + 2)
		if counter.Load() > total || served.Load() > 20*total || served.Load() < 10*seconds {
			t.Errorf("%d gatherings and %d responses in %d s", counter.Load(), served.Load(), total)
		}

		begin := time.Now()
		for range 50 {
			test.get(test.config.HTTPAddress, "/safez")
		}
		if took := time.Since(begin); took < time.Second {
			t.Errorf("50 requests for /safez, each of which calls the other nodes, took only %v", took)
		}
	})
}

// net/http reads one byte while a handler runs. Strangers who send that byte do not delay a probe.
func TestByteDuringRequestDelaysNobody(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		test := newStrangersTest(t, "tokens", 1)
		test.get(test.config.HTTPAddress, "/metrics") // The next scrapes wait for a second.
		conns := test.connectMany(test.config.HTTPAddress, 8, "GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n")
		time.Sleep(10 * time.Millisecond)
		for _, conn := range conns {
			send("G")(conn)
		}
		time.Sleep(10 * time.Millisecond)
		begin := time.Now()
		if got := test.get(test.config.HTTPAddress, "/healthz"); got != http.StatusOK || time.Since(begin) > 50*time.Millisecond {
			t.Errorf("/healthz has the status %d after %v", got, time.Since(begin))
		}
	})
}

// net/http would answer OPTIONS * by itself, and so without a turn.
func TestOptionsRequestsAreThrottled(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		test := newStrangersTest(t, "tokens", 1)
		for _, address := range []string{test.config.API.Address, test.config.HTTPAddress} {
			conn, begin := test.connectMany(address, 1, "")[0], time.Now()
			responses, closed := bufio.NewReader(conn), false
			for i := 0; i < 500*max(1, runtime.GOMAXPROCS(0)/2) && !closed; i++ {
				send("OPTIONS * HTTP/1.1\r\nHost: localhost\r\n\r\n")(conn)
				res, err := http.ReadResponse(responses, nil)
				if err != nil {
					t.Fatal(err)
				}
				_, closed = res.Body.Close(), res.Close
			}
			if took := time.Since(begin); took < 400*time.Millisecond && !closed {
				t.Errorf("%s has served the requests in %v", address, took)
			}
		}
	})
}

// A gatheringCounter is a prometheus.Collector that counts how often it is collected.
type gatheringCounter struct{ atomic.Int64 }

func (c *gatheringCounter) Describe(chan<- *prometheus.Desc) {}
func (c *gatheringCounter) Collect(chan<- prometheus.Metric) { c.Add(1) }
