package cli

import (
	"bufio"
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/health/grpc_health_v1"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/security/preauth"
)

// TestConnectionsLockNobodyOut fills the state of a cluster under a limit that the kernel enforces. Strangers and one caller then
// keep as many connections open as the first node lets them. Another caller and an operator at the same address must be served.
func TestConnectionsLockNobodyOut(t *testing.T) {
	if *nodeMemory == 0 {
		t.Skip("takes several minutes: run with -node-memory")
	}
	limitMemoryOfChildren(t, *nodeMemory<<20)
	t.Setenv("TKCOORD_API", "127.0.0.1:0")
	t.Setenv("TKCOORD_CALLERS", fileOf(t, "callers.yaml",
		"- {name: shop, role: client, token: token-of-the-shop}\n- {name: bank, role: client, token: token-of-the-bank}\n"))
	f := newMemoryFlood(t, "limit: 1000000000, period: 100d")
	f.start(floodWithKeys, len(floodedPolicies))
	f.await("the flooded policies have no more room", func() bool { return f.isFull("policy") })
	f.rewrite()

	a := newConnectionAttack(f)
	const path = "/v1/key?policy=calm&key=k"
	a.repeat("shop has taken its part", 1<<16, func(int) bool { return a.get(0, "shop", path) != http.StatusTooManyRequests })
	a.repeat("strangers have connected", 2*preauth.ClientSlots, func(i int) bool {
		if i%2 == 0 {
			a.watchHealth(i / 2 % attackingAddresses)
		} else {
			a.get(i/2%attackingAddresses, "stranger", "/v1/health")
		}
		return true
	})
	for range 20 {
		if got := a.get(0, "bank", path); got != http.StatusOK {
			t.Errorf("another caller gets the status %d", got)
		}
		if _, err := tkcoordv1.NewAdminClient(f.dial(t)[0]).Status(t.Context(), &tkcoordv1.StatusRequest{}); err != nil {
			t.Errorf("an operator gets %v", err)
		}
	}
	f.readWholeState()
	if len(f.nodes) > 1 {
		f.catchUpFromSnapshot()
	}
	f.restartAll()
}

// attackingAddresses is the number of loopback addresses, from 127.0.0.1 on, that a connectionAttack uses.
const attackingAddresses = 6

// A connectionAttack opens connections without a certificate to the first node of a flood. They stay open until the node closes them.
type connectionAttack struct {
	*memoryFlood
	tls *tls.Config
}

func newConnectionAttack(f *memoryFlood) connectionAttack {
	files, err := f.tls.Open(nil)
	if err != nil {
		f.t.Fatal(err)
	}
	cfg := files.ClientConfig()
	cfg.ServerName, cfg.Certificates, cfg.GetClientCertificate = "a.e2e.tkcoord", nil, nil
	return connectionAttack{f, cfg}
}

// repeat calls connect up to n times on several goroutines, until it returns false.
func (a connectionAttack) repeat(what string, n int, connect func(i int) bool) {
	var next atomic.Int64
	var isDone atomic.Bool
	go func() {
		var workers sync.WaitGroup
		for range 8 {
			workers.Go(func() {
				for i := int(next.Add(1)); i <= n && a.ctx.Err() == nil && connect(i); {
					i = int(next.Add(1))
				}
			})
		}
		workers.Wait()
		isDone.Store(true)
	}()
	a.await(what, isDone.Load)
}

func (a connectionAttack) dialFrom(address int, listener string) (net.Conn, error) {
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, byte(1+address))}}
	return dialer.DialContext(a.ctx, "tcp", a.nodes[0].at[listener])
}

// get sends a request with the token of the named caller on a new connection, and returns its status, or 0 if it fails.
func (a connectionAttack) get(address int, caller, path string) int {
	raw, err := a.dialFrom(address, "api")
	if err != nil {
		return 0
	}
	context.AfterFunc(a.t.Context(), func() { _ = raw.Close() })
	conn := tls.Client(raw, a.tls)
	fmt.Fprintf(conn, "GET %s HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer token-of-the-%s\r\n\r\n", path, caller)
	res, err := http.ReadResponse(bufio.NewReader(conn), nil)
	go func() { // This process would otherwise run out of files.
		_, _ = io.Copy(io.Discard, raw)
		_ = raw.Close()
	}()
	if err != nil {
		return 0
	}
	return res.StatusCode //nolint:bodyclose // Closing the body would read from the connection.
}

// watchHealth opens a stream without a token on a new connection.
func (a connectionAttack) watchHealth(address int) {
	conn, err := grpc.NewClient("passthrough:///"+a.tls.ServerName, grpc.WithTransportCredentials(credentials.NewTLS(a.tls)),
		grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) { return a.dialFrom(address, "grpc") }))
	if err != nil {
		a.t.Error(err)
		return
	}
	watch, err := grpc_health_v1.NewHealthClient(conn).Watch(a.t.Context(), &grpc_health_v1.HealthCheckRequest{})
	go func() {
		for err == nil {
			_, err = watch.Recv()
		}
		_ = conn.Close()
	}()
}
