package cli

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/keepalive"

	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/health"
)

// maxResponseSize bounds the size of a response, in bytes. Ten thousand policies with long names
// take 5 MB.
const maxResponseSize = 64 << 20

// A nodeConn is the connection to one address. gRPC reports the cause of a failed connection only
// as text, so a nodeConn records the original error.
type nodeConn struct {
	addr   string
	secure bool
	conn   *grpc.ClientConn
	// readyAt is when the node was last found ready, or nil.
	readyAt atomic.Pointer[time.Time]

	mu      sync.Mutex // guards lastErr
	lastErr error      // the latest dial, handshake or read error
}

// newNodeConn returns a nodeConn that has not dialed yet.
func newNodeConn(addr string, creds credentials.TransportCredentials, token credentials.PerRPCCredentials) (*nodeConn, error) {
	l := &nodeConn{addr: addr, secure: creds.Info().SecurityProtocol == "tls"}
	options := []grpc.DialOption{
		grpc.WithTransportCredentials(recordingCreds{creds, l}),
		grpc.WithContextDialer(l.dial),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 5 * time.Second, Timeout: 2 * time.Second, PermitWithoutStream: true}),
		// The connect timeout is long because waitReady enforces the real one.
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: backoff.DefaultConfig, MinConnectTimeout: time.Minute}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxResponseSize)),
		grpc.WithChainUnaryInterceptor(wire.UploadLargeRequests),
		grpc.WithDisableRetry(),
		grpc.WithDisableServiceConfig(),
	}
	if token != nil {
		options = append(options, grpc.WithPerRPCCredentials(token))
	}
	conn, err := grpc.NewClient("passthrough:///"+addr, options...)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", addr, err)
	}
	l.conn = conn
	return l, nil
}

// waitReady waits for at most d until the connection is established. The timeout is needed because
// a suspended node still accepts TCP connections but never completes the handshake.
func (l *nodeConn) waitReady(ctx context.Context, d time.Duration) error {
	limited, cancel := context.WithTimeout(ctx, d)
	defer cancel()
	l.conn.Connect()
	for {
		switch s := l.conn.GetState(); s {
		case connectivity.Ready:
			return nil
		case connectivity.TransientFailure:
			return l.connectError()
		default:
			switch {
			case l.conn.WaitForStateChange(limited, s):
			case errors.Is(ctx.Err(), context.Canceled):
				return errInterrupted
			default:
				return fmt.Errorf("no answer in %v", d.Round(time.Millisecond))
			}
		}
	}
}

// readinessLifetime is for how long a node that has said that it is ready is not asked again.
const readinessLifetime = time.Second

// isUnready reports whether the node says that it is not ready, or does not respond within d.
func (l *nodeConn) isUnready(ctx context.Context, d time.Duration) bool {
	if at := l.readyAt.Load(); at != nil && time.Since(*at) < readinessLifetime {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, d)
	defer cancel()
	res, err := grpc_health_v1.NewHealthClient(l.conn).Check(ctx, &grpc_health_v1.HealthCheckRequest{})
	if ctx.Err() != nil || err == nil && res.Status != grpc_health_v1.HealthCheckResponse_SERVING {
		return true
	}
	l.readyAt.Store(new(time.Now())) // After another error, the actual request will get a more useful one.
	return false
}

// wrongPortHint is the advice for a user who may have dialed a port other than the node's gRPC
// port.
const wrongPortHint = "use the port of the node's --grpc, usually 7700"

// These errors describe a new connection that the other side has closed.
var (
	errClosedTLS       = errors.New("it closed the connection")
	errClosedPlaintext = errors.New("it does not accept plaintext gRPC")
)

// mayBeRestarting reports whether a node that is restarting can cause err. An error with a hint is a
// mistake in the flags, except that a proxy in front of a stopped node closes new connections too.
func mayBeRestarting(err error) bool {
	return !hasHint(err) || errors.Is(err, errClosedTLS) || errors.Is(err, errClosedPlaintext)
}

// connectError explains why the connection could not be established.
func (l *nodeConn) connectError() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if _, ok := errors.AsType[tls.RecordHeaderError](l.lastErr); ok {
		return hint(errors.New("it does not use TLS"), wrongPortHint+", or leave out the --tls flags")
	}
	if _, ok := errors.AsType[x509.HostnameError](l.lastErr); ok {
		return hint(rootCause(l.lastErr), "give --addr a name that the node's certificate lists, or see tkcoord cert node --host")
	}
	if health.IsExpiry(l.lastErr) {
		return hint(rootCause(l.lastErr), "%s", health.ExpiryAdvice)
	}
	if _, ok := errors.AsType[x509.UnknownAuthorityError](l.lastErr); ok {
		return hint(errors.New("its certificate was issued by an authority that is not in --tls-ca"), "use the ca.pem of this cluster")
	}
	if op, ok := errors.AsType[*net.OpError](l.lastErr); ok && op.Op == "remote error" { // a TLS alert
		return hint(fmt.Errorf("it refuses the certificate: %w", rootCause(op)), "--tls-cert and --tls-dir choose another one")
	}
	// The peer speaks TLS, but not for gRPC. gRPC has no type or sentinel for that error.
	if l.lastErr != nil && strings.Contains(l.lastErr.Error(), "ALPN") {
		return hint(errors.New("it is not a gRPC server"), wrongPortHint)
	}
	// If only one side uses TLS, the node closes the connection. The client then sees EOF or a
	// reset.
	closed := l.lastErr == nil || errors.Is(l.lastErr, io.EOF) || errors.Is(l.lastErr, syscall.ECONNRESET)
	switch {
	case closed && l.secure:
		return hint(errClosedTLS, "it is not a gRPC server, or refuses the certificate")
	case closed:
		return hint(errClosedPlaintext, wrongPortHint+", and --tls-dir or --tls-ca for TLS")
	}
	return rootCause(l.lastErr)
}

// rootCause shortens a network error to its cause: "dial tcp 127.0.0.1:7700: connect: connection
// refused" becomes "connection refused".
func rootCause(err error) error {
	if op, ok := errors.AsType[*net.OpError](err); ok {
		return rootCause(op.Err)
	}
	if dns, ok := errors.AsType[*net.DNSError](err); ok {
		return errors.New(dns.Err)
	}
	for {
		inner, ok := err.(interface{ Unwrap() error })
		if !ok || inner.Unwrap() == nil {
			return err
		}
		err = inner.Unwrap()
	}
}

func (l *nodeConn) recordError(err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.lastErr = err
}

func (l *nodeConn) dial(ctx context.Context, addr string) (net.Conn, error) {
	conn, err := (&net.Dialer{}).DialContext(ctx, "tcp", addr)
	if err != nil {
		l.recordError(err)
	}
	return conn, err
}

// recordingCreds are transport credentials that record handshake errors in their nodeConn.
type recordingCreds struct {
	credentials.TransportCredentials
	owner *nodeConn
}

func (w recordingCreds) ClientHandshake(ctx context.Context, authority string, conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	c, info, err := w.TransportCredentials.ClientHandshake(ctx, authority, conn)
	if err != nil {
		w.owner.recordError(err)
		return c, info, err
	}
	return recordingConn{c, w.owner}, info, nil
}

func (w recordingCreds) Clone() credentials.TransportCredentials {
	return recordingCreds{w.TransportCredentials.Clone(), w.owner}
}

// A recordingConn records read errors in its nodeConn. With TLS 1.3, a client learns that its
// certificate was rejected only when it reads.
type recordingConn struct {
	net.Conn
	owner *nodeConn
}

func (w recordingConn) Read(p []byte) (int, error) {
	n, err := w.Conn.Read(p)
	if err != nil && !errors.Is(err, net.ErrClosed) {
		// ErrClosed means that gRPC closed the connection after an earlier error, which must be
		// kept.
		w.owner.recordError(err)
	}
	return n, err
}
