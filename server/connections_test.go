package server_test

import (
	"bufio"
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/preauth"
	"github.com/tkcoord/tkcoord/internal/testing/catest"
	"github.com/tkcoord/tkcoord/server"
)

// maxConnections is the bound of the nodes in this file. One caller can take 8 of them.
const maxConnections = 10

func withFewConnections(cfg *server.Config) { cfg.Limits.Connections = maxConnections }

// A clientHost is a machine from which clients connect to the first node. None of them has a certificate.
type clientHost struct {
	*strangersTest
	dial func(ctx context.Context, network, address string) (net.Conn, error)
	// tls is nil if the node has no TLS.
	tls *tls.Config
}

// newHost returns the client host with the given number.
func (t *strangersTest) newHost(number int) clientHost {
	h := clientHost{strangersTest: t, dial: t.cluster.HTTPClientAt(fmt.Sprint("127.9.0.", number)).Transport.(*http.Transport).DialContext}
	if t.config.GRPCTLS != nil {
		h.tls = openTLS(t.T, catest.Client(t.T, t.certs, "unused")).ClientConfig()
		h.tls.ServerName, h.tls.Certificates, h.tls.GetClientCertificate = "n1.test.tkcoord", nil, nil
	}
	return h
}

func (h clientHost) connect(address string) net.Conn {
	h.Helper()
	conn, err := h.dial(h.Context(), "tcp", address)
	if err != nil {
		h.Fatal(err)
	}
	h.Cleanup(func() { _ = conn.Close() })
	return conn
}

// connectAPI opens a connection to the HTTP API.
func (h clientHost) connectAPI() net.Conn {
	if h.tls != nil {
		return tls.Client(h.connect(h.config.API.Address), h.tls)
	}
	return h.connect(h.config.API.Address)
}

// connectGRPC returns a gRPC client for one of the node's addresses.
func (h clientHost) connectGRPC(address string) *grpc.ClientConn {
	options := []grpc.DialOption{grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
		return h.dial(ctx, "tcp", address)
	})}
	if h.tls != nil {
		options = append(options, grpc.WithTransportCredentials(credentials.NewTLS(h.tls)), grpc.WithAuthority(h.tls.ServerName))
	}
	return h.cluster.Nodes[0].Conn(options...)
}

// as returns a context for gRPC calls with the token of the named caller.
func (t *strangersTest) as(name string) context.Context {
	return metadata.AppendToOutgoingContext(t.Context(), "authorization", "Bearer token-of-the-"+name)
}

// getAs sends a request with the token of the named caller on conn, and returns the response with its body.
func (t *strangersTest) getAs(conn net.Conn, name, path string) (*http.Response, string) {
	t.Helper()
	send(fmt.Sprintf("GET %s HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer token-of-the-%s\r\n\r\n", path, name))(conn)
	return t.readResponse(conn)
}

func (t *strangersTest) readResponse(conn net.Conn) (*http.Response, string) {
	t.Helper()
	_ = conn.SetReadDeadline(time.Time{}) // isOpen may have set one.
	res, err := http.ReadResponse(bufio.NewReader(conn), nil)
	if err != nil {
		t.Fatal(err)
	}
	defer res.Body.Close()
	body, _ := io.ReadAll(res.Body) // The caller checks the body.
	synctest.Wait()
	return res, string(body)
}

const keyPath = "/v1/key?policy=api&key=k"

// wantStatus checks the status of a request on a new connection, which it returns.
func (h clientHost) wantStatus(name, path string, want int) net.Conn {
	h.Helper()
	conn := h.connectAPI()
	if res, body := h.getAs(conn, name, path); res.StatusCode != want {
		h.Fatalf("%s got the status %d for %s, want %d: %s", name, res.StatusCode, path, want, body)
	}
	return conn
}

// checkAs makes a strict check as the named caller, and returns its error.
func (t *strangersTest) checkAs(conn *grpc.ClientConn, name string) error {
	_, err := throttlekitv1.NewRateLimiterClient(conn).Check(t.as(name), &throttlekitv1.CheckRequest{Policy: "api", Key: "k"})
	synctest.Wait()
	return err
}

// watchHealth opens a stream without a token, and returns its first error.
func (t *strangersTest) watchHealth(conn *grpc.ClientConn) (grpc_health_v1.Health_WatchClient, error) {
	watch, err := grpc_health_v1.NewHealthClient(conn).Watch(t.Context(), nil)
	if err == nil {
		_, err = watch.Recv()
	}
	return watch, err
}

// bound returns the use of one of the first node's bounds.
func (t *strangersTest) bound(name bound.Name) bound.Status {
	synctest.Wait()
	pools := t.cluster.Nodes[0].Server().Node().Bounds().Pools()
	return pools[slices.IndexFunc(pools, func(s bound.Status) bool { return s.Bound == name })]
}

// Whatever strangers request, and from however many addresses, they take nothing of the bounds of callers.
func TestStrangersCountAgainstNoCaller(t *testing.T) {
	t.Parallel()
	for _, mode := range []string{"tokens", "tls and tokens"} {
		synctest.Test(t, func(t *testing.T) {
			test := newStrangersTest(t, mode, 1, withFewConnections)
			var h clientHost
			for i := range 6 {
				h = test.newHost(1 + i)
				for range maxConnections / 2 {
					h.wantStatus("stranger", "/v1/health", http.StatusOK)
					h.wantStatus("stranger", keyPath, http.StatusUnauthorized)
				}
				for _, address := range []string{test.config.GRPCAddress, test.config.Envoy.Address} {
					conn := h.connectGRPC(address)
					_, watchErr := test.watchHealth(conn)
					_, err := conn.NewStream(t.Context(), &grpc.StreamDesc{ClientStreams: true}, grpc_health_v1.Health_Check_FullMethodName)
					if watchErr != nil || err != nil {
						t.Fatal(watchErr, err)
					}
				}
			}
			time.Sleep(time.Second)
			for _, name := range []bound.Name{"connections", "streams", "request_bytes"} {
				if s := test.bound(name); s.Used != 0 {
					t.Errorf("%s: strangers hold %+v", mode, s)
				}
			}
			h.wantStatus("shop", keyPath, http.StatusOK)
			if err := test.checkAs(h.connectGRPC(test.config.GRPCAddress), "shop"); err != nil {
				t.Errorf("%s: %v", mode, err)
			}
			if s := test.bound("connections"); s.Largest != "shop" || s.Used != 2 {
				t.Errorf("%s: the connections are %+v, want two of shop", mode, s)
			}
		})
	}
}

// All callers have one address here, as on a standalone node or behind a proxy.
func TestCallersAtOneAddressCannotLockEachOtherOut(t *testing.T) {
	t.Parallel()
	for _, mode := range []string{"tokens", "tls and tokens"} {
		synctest.Test(t, func(t *testing.T) {
			test := newStrangersTest(t, mode, 1, withFewConnections)
			h := test.newHost(1)
			var ofShop []net.Conn
			for range 8 {
				ofShop = append(ofShop, h.wantStatus("shop", keyPath, http.StatusOK))
			}
			if res, body := test.getAs(h.connectAPI(), "shop", keyPath); !res.Close || !strings.Contains(body, "EXHAUSTED") {
				t.Errorf("%s: beyond its part, shop gets %s, and the connection is closed: %v", mode, body, res.Close)
			}
			refused := h.connectGRPC(test.config.GRPCAddress)
			if err := test.checkAs(refused, "shop"); reason.Of(err) != reason.Exhausted {
				t.Errorf("%s: beyond its part, shop gets %v", mode, err)
			}
			time.Sleep(2 * time.Second)
			if state := refused.GetState(); state == connectivity.Ready {
				t.Errorf("%s: the refused connection was not asked to reconnect", mode)
			}

			h.wantStatus("bank", keyPath, http.StatusOK)
			if err := test.checkAs(h.connectGRPC(test.config.GRPCAddress), "bank"); err != nil {
				t.Errorf("%s: %v", mode, err)
			}
			if s := test.bound("connections"); s.Used != maxConnections {
				t.Fatalf("%s: the connections are %+v, want all in use", mode, s)
			}
			for range maxConnections {
				h.wantStatus("operator", "/v1/status", http.StatusOK)
				if _, err := tkcoordv1.NewAdminClient(h.connectGRPC(test.config.GRPCAddress)).Status(test.as("operator"), nil); err != nil {
					t.Fatalf("%s: %v", mode, err)
				}
			}

			for _, conn := range ofShop {
				if res, body := test.getAs(conn, "shop", keyPath); res.StatusCode != http.StatusOK {
					t.Errorf("%s: an earlier connection of shop gets %s", mode, body)
				}
				_ = conn.Close()
			}
			synctest.Wait()
			if err := test.checkAs(refused, "shop"); err != nil {
				t.Errorf("%s: after shop has closed its other connections: %v", mode, err)
			}
		})
	}
}

// The streams of an authenticated connection are bounded on both listeners. Those without a token do not count against the connection's
// caller, because a proxy may have sent them for a stranger.
func TestHealthStreamsOfCallersAreBounded(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		test := newStrangersTest(t, "tokens", 1)
		for i, conn := range []*grpc.ClientConn{test.cluster.Conn(), test.cluster.EnvoyConn()} {
			if _, err := grpc_health_v1.NewHealthClient(conn).Check(test.as("shop"), nil); err != nil {
				t.Fatal(err)
			}
			if _, err := test.watchHealth(conn); err != nil {
				t.Fatal(err)
			}
			if s := test.bound("streams"); s.Largest != "" || s.Used != i+1 {
				t.Errorf("after %d streams without a token, the streams are %+v", i+1, s)
			}
		}
	})
}

// A thief must not keep the connections of a revoked token, and a rotation must not close those of the token's owner.
func TestRevokedTokenLosesItsConnections(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		path := filepath.Join(t.TempDir(), "callers.yaml")
		writeTokens := func(names ...string) {
			text := "- {name: nodes, role: node, token: token-of-the-nodes}\n"
			for _, name := range names {
				text += "- {name: shop, role: client, token: token-of-the-" + name + "}\n"
			}
			if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		writeTokens("old-shop", "new-shop")
		test := newStrangersTest(t, "tokens", 1, func(cfg *server.Config) {
			var err error
			cfg.Callers, err = access.OpenCallers(path, slog.New(slog.DiscardHandler))
			if err != nil {
				t.Fatal(err)
			}
		})
		h := test.newHost(1)
		rotated, stolenHTTP := h.wantStatus("old-shop", keyPath, http.StatusOK), h.wantStatus("old-shop", keyPath, http.StatusOK)
		stolenGRPC := h.connect(test.config.GRPCAddress)
		send(http2Preface + frame(settingsFrame, 0, 0, "") + headers(1, grpc_health_v1.Health_Watch_FullMethodName, "content-type",
			"application/grpc", "authorization", "Bearer token-of-the-old-shop") + frame(dataFrame, endStream, 1, emptyMessage))(stolenGRPC)
		test.getAs(rotated, "new-shop", keyPath)
		test.getAs(stolenHTTP, "nobody", "/v1/health")
		if s := test.bound("connections"); s.Used != 3 {
			t.Fatalf("the connections are %+v", s)
		}
		writeTokens("new-shop")
		time.Sleep(10 * time.Second) // This is less than the keepalive of gRPC takes to close the connection.
		if got := []bool{isOpen(rotated), isOpen(stolenHTTP), isOpen(stolenGRPC)}; !slices.Equal(got, []bool{true, false, false}) {
			t.Errorf("these connections are open: %v, want only the first", got)
		}
		if s := test.bound("connections"); s.Used != 1 {
			t.Errorf("the connections are %+v", s)
		}
	})
}

// The streams that a client has opened as a stranger must not be free once it shows a token.
func TestStreamsOfAFormerStrangerCount(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		test := newStrangersTest(t, "tokens", 1, withFewConnections)
		for streams, wantRefusal := range map[int]bool{2: false, 5 * maxConnections: true} {
			conn := test.cluster.Conn()
			for range streams {
				if _, err := test.watchHealth(conn); err != nil {
					t.Fatal(err)
				}
			}
			if err := test.checkAs(conn, "shop"); (reason.Of(err) == reason.Exhausted) != wantRefusal {
				t.Errorf("beside %d streams, shop gets %v", streams, err)
			}
		}
	})
}

const (
	lateBody = `{"policy": "api", "key": "k"}`
	// lateHead begins a request that stays in progress until its lateBody arrives.
	lateHead = "POST /v1/check HTTP/1.1\r\nHost: localhost\r\nContent-Length: 29\r\n\r\n"
)

// Without authentication, idle connections make room for new ones, and those with a request in progress do not.
func TestOnlyIdleAnonymousConnectionsAreEvicted(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		test := newStrangersTest(t, "anonymous", 1, withFewConnections)
		h := test.newHost(1)
		quiet := test.newHost(2).wantStatus("", keyPath, http.StatusOK)
		busyHTTP := h.wantStatus("", keyPath, http.StatusOK)
		send(lateHead)(busyHTTP)
		busyGRPC, start := h.connect(test.config.GRPCAddress), http2Preface+frame(settingsFrame, 0, 0, "")
		send(start + callHeaders(1, grpc_health_v1.Health_Watch_FullMethodName) + frame(dataFrame, endStream, 1, emptyMessage))(busyGRPC)
		// This client has no room for its response, so its request is in progress although gRPC has ended the call.
		unread := h.connect(test.config.GRPCAddress)
		send(http2Preface + frame(settingsFrame, 0, 0, "\x00\x04\x00\x00\x00\x00") + healthCheck(1, 0, emptyMessage))(unread)

		var idle []net.Conn
		for range maxConnections {
			idle = append(idle, h.wantStatus("", "/v1/health", http.StatusOK))
			for _, address := range []string{test.config.GRPCAddress, test.config.Envoy.Address} {
				idle = append(idle, h.connect(address))
				send(start + healthCheck(1, 0, emptyMessage))(idle[len(idle)-1])
				time.Sleep(10 * time.Millisecond)
			}
		}
		test.connectMany(test.config.GRPCAddress, preauth.ClientSlots, "")
		if open := countOpen(idle); open > maxConnections || countOpen(idle[len(idle)-3:]) != 3 {
			t.Errorf("%d idle connections are open, want only the newest", open)
		}
		if got := []bool{isOpen(busyGRPC), isOpen(unread), isOpen(quiet)}; slices.Contains(got, false) {
			t.Errorf("a stream, an unread response and the connection of another address are open: %v", got)
		}
		send(lateBody)(busyHTTP)
		if res, body := test.readResponse(busyHTTP); res.StatusCode != http.StatusOK {
			t.Errorf("the request in progress gets %s", body)
		}
	})
}

// An address whose connections are all busy is refused without harming another one, and an operator can still connect from there.
func TestBusyAnonymousAddressIsRefused(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		test := newStrangersTest(t, "anonymous", 1, withFewConnections)
		h := test.newHost(1)
		for range 8 {
			send(lateHead)(h.connectAPI())
			synctest.Wait()
		}
		quiet := test.newHost(2).wantStatus("", keyPath, http.StatusOK)
		h.wantStatus("", keyPath, http.StatusTooManyRequests)
		h.wantStatus("", "/v1/health", http.StatusOK)
		if err := test.checkAs(h.connectGRPC(test.config.GRPCAddress), ""); reason.Of(err) != reason.Exhausted {
			t.Errorf("a check gets %v", err)
		}
		err := h.connectGRPC(test.config.Envoy.Address).Invoke(t.Context(), envoyv1.ShouldRateLimit, &envoyv1.RateLimitRequest{}, nil)
		if reason.Of(err) != reason.Exhausted {
			t.Errorf("Envoy gets %v", err)
		}
		if !isOpen(quiet) {
			t.Error("the connection of another address was evicted in vain")
		}
		h.wantStatus("", "/v1/status", http.StatusOK)
		if _, err := tkcoordv1.NewAdminClient(h.connectGRPC(test.config.GRPCAddress)).Status(t.Context(), nil); err != nil {
			t.Error(err)
		}

		const attempts = 200
		for range attempts {
			send(http2Preface + frame(settingsFrame, 0, 0, "") + callHeaders(1, tkcoordv1.Admin_Status_FullMethodName))(
				h.connect(test.config.GRPCAddress))
			synctest.Wait()
		}
		if s := test.bound("connections"); s.Used >= attempts {
			t.Errorf("the calls of operators are not bounded: %+v", s)
		}
	})
}

// A caller that has half of all connections cannot get more by evicting those of others.
func TestLargeCallerEvictsNobody(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		test := newStrangersTest(t, "tokens", 1, withFewConnections, func(cfg *server.Config) { cfg.Envoy.Insecure = true })
		var idle []net.Conn
		for i := range 2 {
			idle = append(idle, test.newHost(2+i).connect(test.config.Envoy.Address))
			send(http2Preface + frame(settingsFrame, 0, 0, "") + healthCheck(1, 0, emptyMessage))(idle[i])
		}
		time.Sleep(time.Second)
		h := test.newHost(1)
		for range maxConnections {
			test.getAs(h.connectAPI(), "shop", keyPath)
		}
		if s := test.bound("connections"); countOpen(idle) != len(idle) || s.LargestHeld <= maxConnections/2 {
			t.Errorf("%d idle connections are open, and the connections are %+v", countOpen(idle), s)
		}
	})
}

// The clients of a listener without authentication are one caller to those of the other listeners, however many addresses they have.
func TestInsecureEnvoysCannotLockOutCallers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		test := newStrangersTest(t, "tokens", 1, withFewConnections, func(cfg *server.Config) {
			cfg.Envoy.Insecure, cfg.Limits.RequestBytes = true, 1<<20
		})
		for i := range 2 * maxConnections {
			conn := test.newHost(1 + i).connectGRPC(test.config.Envoy.Address)
			for range 150 {
				if _, err := conn.NewStream(t.Context(), &grpc.StreamDesc{ClientStreams: true}, envoyv1.ShouldRateLimit); err != nil {
					t.Fatal(err)
				}
			}
			synctest.Wait()
		}
		if s := test.bound("request_bytes"); s.Used < s.Limit/2 || s.Used > s.Limit*8/10 {
			t.Errorf("the requests of Envoys take %+v", s)
		}
		if s := test.bound("connections"); s.Used < s.Limit/2 || s.Used > s.Limit*8/10 {
			t.Errorf("the connections of Envoys take %+v", s)
		}
		test.check(test.cluster.Conn())
	})
}

// Under a low limit on open files, strangers leave at least half of the files to callers and to the node.
func TestStrangersLeaveOpenFiles(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const openFiles = 512
		test := newStrangersTest(t, "tokens", 1, func(cfg *server.Config) {
			cfg.Limits.OpenFiles, cfg.Node.OpenFiles = openFiles, openFiles
		})
		var conns []net.Conn
		for _, address := range test.listeners {
			conns = append(conns, test.connectMany(address, openFiles, "")...)
		}
		if open := countOpen(conns); open == 0 || open > openFiles/2 {
			t.Errorf("strangers hold %d of %d files", open, openFiles)
		}
		test.check(test.cluster.Conn())
	})
}
