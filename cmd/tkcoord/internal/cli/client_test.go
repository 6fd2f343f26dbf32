package cli

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io"
	"net"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/security/ca"
)

func TestUnreachable(t *testing.T) {
	t.Parallel()
	refused, mute := refusing(t), silent(t)
	tests := []struct {
		name, addr, want string
	}{
		{"refused", refused, refused + `: connection refused \(is a node running there\? use --addr for other nodes\)`},
		{"two", refused + "," + mute, `no node answered: ` + refused + `: connection refused; ` + mute + `: no answer in 2s \(is .*`},
		// A name with an empty label fails to resolve without a DNS query.
		{"unknown host", "host..invalid", `host\.\.invalid:7700: .*`},
	}
	var commands sync.WaitGroup // They wait for the silent address at the same time.
	defer commands.Wait()
	for _, tt := range tests {
		for _, args := range []string{
			"status", "policy get", "policy delete x", "operator digest", "check a b", "operator member transfer",
		} {
			test := func(t *testing.T) {
				command, _, _ := strings.Cut(args, " a b")
				command = strings.TrimSuffix(command, " x")
				r := tkcoordOnce(t, append(strings.Fields(args), "--addr", tt.addr)...)
				r.wants(t, exitFailed, "tkcoord: "+command+": "+tt.want+"\n")
			}
			commands.Go(func() { t.Run(tt.name+" "+args, test) })
		}
	}
}

func TestConnectTimeout(t *testing.T) {
	for _, tt := range []struct {
		name   string
		client *client
		want   time.Duration
	}{
		{"default timeout", &client{addrs: []string{"a"}, timeout: time.Minute, hasDefaultTimeout: true}, 2 * time.Second},
		{"chosen timeout", &client{addrs: []string{"a"}, timeout: time.Minute}, 30 * time.Second},
		{"short timeout", &client{addrs: []string{"a", "b", "c"}, timeout: 3 * time.Second}, time.Second},
		{"another address is left to try", &client{addrs: []string{"a", "b"}, timeout: time.Minute}, 2 * time.Second},
		{"address that the user did not give", &client{addrs: []string{"b"}, timeout: time.Minute}, 2 * time.Second},
	} {
		if got := tt.client.connectTimeout("a"); got != tt.want {
			t.Errorf("%s: connectTimeout = %v, want %v", tt.name, got, tt.want)
		}
	}
}

func TestFailOver(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3).withPolicies(onePolicy)
	get := func(addrs ...string) result {
		t.Helper()
		return tkcoord(t, "policy", "get", "api", "--timeout", testTimeout.String(), "--addr", strings.Join(addrs, ","))
	}
	t.Run("to the next address", func(t *testing.T) {
		get(refusing(t), c.nodes[0].addr).wants(t, exitDone, "")
		get(silent(t), c.nodes[0].addr).wants(t, exitDone, "")
	})
	t.Run("to the leader that a follower names", func(t *testing.T) {
		get(c.nodes[2].addr).wants(t, exitDone, "")
	})
	t.Run("across an election", func(t *testing.T) {
		c.set(func() { c.leader = -1 })
		time.AfterFunc(250*time.Millisecond, func() { c.set(func() { c.leader = 2 }) })
		get(c.nodes[1].addr, c.nodes[2].addr).wants(t, exitDone, "")
	})
	t.Run("without a leader", func(t *testing.T) {
		c.set(func() { c.leader = -1 })
		defer c.set(func() { c.leader = 0 })
		var r result
		// On a busy machine, the timeout may expire before the second attempt.
		within(t, "one command asks the node twice", func() (askedTwice bool) {
			c.set(func() { c.nodes[0].calls = 0 })
			r = tkcoord(t, "policy", "get", "--timeout", "1s", "--addr", c.nodes[0].addr)
			c.set(func() { askedTwice = c.nodes[0].calls >= 2 })
			return askedTwice
		})
		r.wants(t, exitFailed, "tkcoord: policy get: "+c.nodes[0].addr+": not the leader \\(tkcoord status shows more; "+
			"--stale reads a node's own copy without a leader\\)\n")
	})
	t.Run("interrupted", func(t *testing.T) {
		ctx, stop := context.WithCancel(t.Context())
		time.AfterFunc(50*time.Millisecond, stop)
		var stdout, stderr strings.Builder
		code := run(ctx, []string{"policy", "get", "--addr", silent(t)}, nil, &stdout, &stderr)
		result{code, stdout.String(), stderr.String()}.wants(t, exitFailed, "tkcoord: policy get: interrupted\n")
	})
}

// A node that is not ready is asked only if no other node serves the call.
func TestUnreadyNodesAreTriedLast(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 2)
	c.nodes[0].health.SetServingStatus("", grpc_health_v1.HealthCheckResponse_NOT_SERVING)
	notServing := wire.Error(codes.Unavailable, "this node does not serve", reason.NotServing, nil)
	var asked []string
	_, err := callCluster(t.Context(), newTestClient(t, testTimeout, c.addrs()...), retrySafe,
		func(_ context.Context, conn grpc.ClientConnInterface) (int, error) {
			asked = append(asked, strings.TrimPrefix(conn.(*grpc.ClientConn).Target(), "passthrough:///"))
			if len(asked) == 1 {
				return 0, notServing
			}
			return 0, nil
		})
	if want := []string{c.nodes[1].addr, c.nodes[0].addr}; err != nil || !slices.Equal(asked, want) {
		t.Errorf("the nodes %v were asked, with the result %v; want %v", asked, err, want)
	}
}

// The time of a preview grows with the number of keys, which callers choose. It must not keep an operator from changing a policy.
func TestPreviewsGetMoreTimeByDefault(t *testing.T) {
	t.Parallel()
	var timeLeft atomic.Int64
	measure := grpc.UnaryInterceptor(func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		if _, isPreview := req.(*tkcoordv1.PreviewPoliciesRequest); isPreview {
			deadline, _ := ctx.Deadline()
			timeLeft.Store(int64(time.Until(deadline)))
		}
		return next(ctx, req)
	})
	c := startCluster(t, 1, measure).withPolicies(onePolicy)
	for flags, isLong := range map[string]bool{"": true, "--timeout 30s": false} {
		tkcoord(t, strings.Fields("policy delete api --addr "+c.nodes[0].addr+" "+flags)...) // It stops after the preview.
		if left := time.Duration(timeLeft.Swap(0)); left == 0 || (left > time.Minute) != isLong {
			t.Errorf("with the flags %q, the preview had %v", flags, left)
		}
	}
}

// A node's error for a change determines whether the client retries the change at another node.
func TestOutcomes(t *testing.T) {
	lost := status.Error(codes.Unavailable, "connection reset")
	unknown := wire.Error(codes.Unknown, "leadership lost", reason.OutcomeUnknown, nil)
	overloaded := wire.Error(codes.ResourceExhausted, "queue is full", reason.Overloaded, nil)
	serving := wire.Error(codes.Unavailable, "this node does not serve", reason.NotServing, nil)
	tests := []struct {
		name    string
		err     error
		effect  retrySafety
		want    string // the error; empty if the second node served the call
		unknown bool
	}{
		{"broken, repeats", lost, retrySafe, "", false},
		{"broken, changes", lost, retryUnsafe, "A: the outcome is not known: the change may have been made: connection reset", true},
		{"unknown, repeats", unknown, retrySafe, "", false},
		{"unknown, changes", unknown, retryUnsafe, "A: the outcome is not known: the change may have been made: leadership lost", true},
		{"broken, counts", lost, retryDeduplicated, "", false},
		{"unknown, counts", unknown, retryDeduplicated, "", false},
		{"late, counts", status.Error(codes.DeadlineExceeded, "x"), retryDeduplicated,
			"A: the outcome is not known: the change may have been made: no answer in time", true},
		{"does not serve, changes", serving, retryUnsafe, "", false},
		{"overloaded", overloaded, retrySafe,
			"queue is full (the node shed this call, so nothing was changed; " +
				"try again, and see docs/operators/operations.md#overload)", false},
		{"internal", status.Error(codes.Internal, "internal error, see the node's log"), retryUnsafe,
			"internal error, see the node's log", false},
		{"empty", status.Error(codes.Aborted, ""), retrySafe, "Aborted", false},
		{"not allowed", status.Error(codes.PermissionDenied, "nodes only"), retrySafe, "not allowed: nodes only", false},
		{"too old", status.Error(codes.Unimplemented, "unknown method"), retrySafe,
			"A: the node does not support this call (is its version older than " + buildVersion() + "?)", false},
		{"late, repeats", status.Error(codes.DeadlineExceeded, "x"), retrySafe, "A: no answer in 30s (try a longer --timeout)", false},
		{"late, changes", status.Error(codes.DeadlineExceeded, "x"), retryUnsafe,
			"A: the outcome is not known: the change may have been made: no answer in time", true},
	}
	c := startCluster(t, 2)
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			cl := newTestClient(t, testTimeout, c.addrs()...)
			first := true
			_, err := callCluster(t.Context(), cl, tt.effect, func(context.Context, grpc.ClientConnInterface) (int, error) {
				if first {
					first = false
					return 0, tt.err
				}
				return 1, nil
			})
			got := ""
			if err != nil {
				got = strings.ReplaceAll(err.Error(), c.nodes[0].addr, "A")
			}
			if got != tt.want || errors.Is(err, errUnknownOutcome) != tt.unknown {
				t.Errorf("got %q, want %q", got, tt.want)
			}
		})
	}
}

// A lateTimerContext reports a deadline that a test can move, and is not cancelled when it passes.
type lateTimerContext struct {
	context.Context
	deadline time.Time
}

func (c *lateTimerContext) Deadline() (time.Time, bool) { return c.deadline, true }

// A call that times out reports why its last attempt was refused. That also holds if gRPC notices
// the deadline before the context does.
func TestTimeoutReportsLastRefusal(t *testing.T) {
	c := newTestClient(t, 2*testTimeout, startCluster(t, 1).addrs()...)
	ctx := &lateTimerContext{t.Context(), time.Now().Add(testTimeout)}
	attempts := 0
	_, err := callCluster(ctx, c, retrySafe, func(context.Context, grpc.ClientConnInterface) (int, error) {
		attempts++
		if attempts == 1 {
			return 0, wire.Error(codes.Unavailable, "this node does not serve", reason.NotServing, nil)
		}
		ctx.deadline = time.Now()
		return 0, status.Error(codes.DeadlineExceeded, "x")
	})
	if err == nil || !strings.Contains(err.Error(), "does not serve") {
		t.Errorf("got %v, want the refusal of the first attempt", err)
	}
}

func TestUnansweredDecisionPointsToStatus(t *testing.T) {
	c := newTestClient(t, testTimeout, startCluster(t, 1).addrs()...)
	_, err := callCharges(t.Context(), c, func(context.Context, tkcoordv1.ChargesClient) (int, error) {
		return 0, status.Error(codes.DeadlineExceeded, "x")
	})
	if !errors.Is(err, errUnknownOutcome) || !strings.Contains(err.Error(), "tkcoord status") {
		t.Errorf("got %v", err)
	}
}

func newTestClient(t testing.TB, timeout time.Duration, addrs ...string) *client {
	creds, err := tlsFlags{}.credentials()
	if err != nil {
		t.Fatal(err)
	}
	c := &client{addrs: addrs, timeout: timeout, creds: creds, conns: make(map[string]*nodeConn)}
	t.Cleanup(func() { c.Close() })
	return c
}

func TestTLS(t *testing.T) {
	dir := t.TempDir()
	if err := ca.Create(dir, time.Hour); err != nil {
		t.Fatal(err)
	}
	req := ca.Request{Dir: dir, Cluster: "demo", Name: "n1", Validity: time.Hour}
	node, err := ca.IssueNode(req)
	if err != nil {
		t.Fatal(err)
	}
	req.Name = "ops"
	if _, err := ca.IssueClient(req); err != nil {
		t.Fatal(err)
	}
	open, err := node.Open(nil)
	if err != nil {
		t.Fatal(err)
	}
	secure := startCluster(t, 1, grpc.Creds(open.Credentials())).nodes[0].addr
	plaintext := startCluster(t, 1).nodes[0].addr
	stranger := t.TempDir()
	if err := ca.Create(stranger, time.Hour); err != nil {
		t.Fatal(err)
	}
	req.Dir = stranger
	if _, err := ca.IssueClient(req); err != nil {
		t.Fatal(err)
	}
	tests := []struct {
		name, addr string
		flags      string
		want       string // empty for success
	}{
		{"directory", secure, "--tls-dir " + dir, ""},
		{"files", secure, "--tls-ca " + dir + "/ca.pem --tls-cert " + dir + "/client-ops.pem --tls-key " + dir + "/client-ops-key.pem", ""},
		{"plaintext client", secure, "",
			`it does not accept plaintext gRPC \(use the port of the node's --grpc, usually 7700, and --tls-dir or --tls-ca for TLS\)`},
		{"plaintext node", plaintext, "--tls-dir " + dir,
			`it does not use TLS \(use the port of the node's --grpc, usually 7700, or leave out the --tls flags\)`},
		{"other authority", secure, "--tls-dir " + stranger,
			`its certificate was issued by an authority that is not in --tls-ca \(use the ca.pem of this cluster\)`},
		{"certificate refused", secure,
			"--tls-ca " + dir + "/ca.pem --tls-cert " + stranger + "/client-ops.pem --tls-key " + stranger + "/client-ops-key.pem",
			`it refuses the certificate: tls: unknown certificate authority \(--tls-cert and --tls-dir choose another ` +
				`one\)|it closed the connection.*`},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			r := tkcoord(t, append(strings.Fields(tt.flags), "status", "--timeout", "3s", "--addr", tt.addr)...)
			if tt.want == "" {
				r.wants(t, exitDone, "")
				return
			}
			r.wants(t, exitFailed, "tkcoord: status: "+regexp.QuoteMeta(tt.addr)+": (?:"+tt.want+")\n")
		})
	}
}

func TestConnectErrors(t *testing.T) {
	cert := &x509.Certificate{DNSNames: []string{"n1.demo.tkcoord"}}
	tests := []struct {
		name   string
		secure bool
		err    error
		want   string
	}{
		{"address not listed", true, &tls.CertificateVerificationError{Err: x509.HostnameError{Certificate: cert, Host: "db"}},
			"x509: certificate is valid for n1.demo.tkcoord, not db (give --addr a name that the node's certificate lists, " +
				"or see tkcoord cert node --host)"},
		{"closed", true, io.EOF, "it closed the connection (it is not a gRPC server, or refuses the certificate)"},
		{"reset", false, &net.OpError{
			Op: "read", Err: os.NewSyscallError("read", syscall.ECONNRESET),
		}, "it does not accept plaintext gRPC (use the port of the node's --grpc, usually 7700, and --tls-dir or --tls-ca for TLS)"},
		{"unreachable", false, &net.OpError{Op: "dial", Err: os.NewSyscallError("connect", syscall.EHOSTUNREACH)}, "no route to host"},
		{"no such host", false, &net.OpError{Op: "dial", Err: &net.DNSError{Name: "db", Err: "no such host"}}, "no such host"},
	}
	for _, tt := range tests {
		if got := (&nodeConn{secure: tt.secure, lastErr: tt.err}).connectError(); got.Error() != tt.want {
			t.Errorf("%s: got %q, want %q", tt.name, got, tt.want)
		}
	}
}
