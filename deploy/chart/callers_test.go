//go:build kubelet && linux

package chart

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/internal/testing/docpage"
)

// callTimeout is long, because the tests judge which checks fail and not how fast the others are.
const callTimeout = 20 * time.Second

// A caller makes one check of the guide's policy api, and returns nil if the check was allowed. It never retries.
type caller func() error

// keys makes each key new, so that no check is denied by the limit.
var keys atomic.Int64

func newKey() string { return fmt.Sprint("key-", keys.Add(1)) }

// clientTLS returns the guide's certificate for a client, and the address of a service.
func (r *reader) clientTLS(t *testing.T, service string) (_ *tls.Config, ip string) {
	cert, err := tls.LoadX509KeyPair(filepath.Join(r.dir, "tls/client-shop.pem"), filepath.Join(r.dir, "tls/client-shop-key.pem"))
	must(t, err)
	config := &tls.Config{Certificates: []tls.Certificate{cert}, RootCAs: x509.NewCertPool(), ServerName: service + ".tkcoord.svc"}
	config.RootCAs.AppendCertsFromPEM([]byte(docpage.Read(t, filepath.Join(r.dir, "tls/ca.pem"))))
	return config, get(t, "service/"+service, ".spec.clusterIP")
}

// httpCaller returns a caller of the HTTP API, which keeps its connection or makes one for each check.
func (r *reader) httpCaller(t *testing.T, service string, keepAlive bool) caller {
	config, ip := r.clientTLS(t, service)
	client := &http.Client{Timeout: callTimeout, Transport: &http.Transport{TLSClientConfig: config, DisableKeepAlives: !keepAlive}}
	t.Cleanup(client.CloseIdleConnections)
	return func() error {
		body := strings.NewReader(fmt.Sprintf(`{"policy": "api", "key": %q}`, newKey()))
		res, err := client.Post("https://"+net.JoinHostPort(ip, "7705")+"/v1/check", "application/json", body)
		if err != nil {
			return err
		}
		defer res.Body.Close()
		var decision struct {
			Allowed bool
			Detail  string
		}
		if err := json.NewDecoder(res.Body).Decode(&decision); err != nil || decision.Allowed {
			return err
		}
		return fmt.Errorf("%s: %s", res.Status, decision.Detail)
	}
}

// grpcCaller returns a caller of throttlekit.v1.
func (r *reader) grpcCaller(t *testing.T, service string) caller {
	config, ip := r.clientTLS(t, service)
	conn, err := grpc.NewClient(net.JoinHostPort(ip, "7700"), grpc.WithTransportCredentials(credentials.NewTLS(config)))
	must(t, err)
	t.Cleanup(func() { conn.Close() })
	return func() error {
		// The call has no deadline, because a node without a leader would wait for one until then.
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		defer time.AfterFunc(callTimeout, cancel).Stop()
		res, err := throttlekitv1.NewRateLimiterClient(conn).Check(ctx, &throttlekitv1.CheckRequest{Policy: "api", Key: newKey()})
		if err == nil && !res.Decision.Allowed {
			return fmt.Errorf("denied: %v", res.Decision)
		}
		return err
	}
}

// connectedCallers returns callers that keep their connections. There are enough of them that each
// node nearly always has some.
func (r *reader) connectedCallers(t *testing.T, service string) (all []caller) {
	for range 6 {
		all = append(all, r.httpCaller(t, service, true), r.grpcCaller(t, service))
	}
	for _, call := range all {
		must(t, call())
	}
	return all
}

// A tally counts the checks of some callers.
type tally struct {
	mu               sync.Mutex // guards the fields below
	checks, failures int
	firstErr         error
	// lastFailure is how long after the start the last of the failed checks was sent.
	lastFailure time.Duration
}

func (y *tally) String() string {
	if y.failures == 0 {
		return fmt.Sprintf("0 of %d checks failed", y.checks)
	}
	return fmt.Sprintf("%d of %d checks failed, the last after %v, and the first with: %v",
		y.failures, y.checks, y.lastFailure.Round(time.Second), y.firstErr)
}

// checkDuring makes each caller check up to four times a second while action runs.
func checkDuring(callers []caller, action func()) *tally {
	y, begin := &tally{}, time.Now()
	var isOver atomic.Bool
	var running sync.WaitGroup
	defer running.Wait()
	defer isOver.Store(true)
	for _, call := range callers {
		running.Go(func() {
			for ; !isOver.Load(); time.Sleep(250 * time.Millisecond) {
				sentAfter := time.Since(begin)
				err := call()
				y.mu.Lock()
				y.checks++
				if err != nil {
					y.failures, y.firstErr, y.lastFailure = y.failures+1, cmp.Or(y.firstErr, err), max(y.lastFailure, sentAfter)
				}
				y.mu.Unlock()
			}
		})
	}
	action()
	return y
}

// awaitAllServed waits until none of the callers has had a failure for some seconds.
func awaitAllServed(t *testing.T, callers []caller) {
	t.Helper()
	await(t, "all callers are served", func() error { return checkDuring(callers, func() { time.Sleep(4 * time.Second) }).firstErr })
}
