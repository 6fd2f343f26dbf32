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
	"syscall"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"
)

// maxResponseSize bounds an answer: ten thousand policies with long names are 5 MB.
const maxResponseSize = 64 << 20

// A nodeConn is the connection to one address. gRPC says only in the text of an
// error why a connection failed, so the link keeps the error itself.
type nodeConn struct {
	addr   string
	secure bool
	conn   *grpc.ClientConn

	mu      sync.Mutex // guards trouble
	lastErr error      // the newest
}

// newNodeConn returns a link that is not connected yet.
func newNodeConn(addr string, creds credentials.TransportCredentials, token credentials.PerRPCCredentials) (*nodeConn, error) {
	l := &nodeConn{addr: addr, secure: creds.Info().SecurityProtocol == "tls"}
	options := []grpc.DialOption{
		grpc.WithTransportCredentials(recordingCreds{creds, l}),
		grpc.WithContextDialer(l.dial),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 5 * time.Second, Timeout: 2 * time.Second, PermitWithoutStream: true}),
		// ready has the deadline
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: backoff.DefaultConfig, MinConnectTimeout: time.Minute}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxResponseSize)),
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

// waitReady waits until the link is connected, for at most d. A node whose process
// is stopped accepts connections and never gets ready.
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

// wrongPortHint is the hint for those who dialled another port of a node.
const wrongPortHint = "use the port of the node's --grpc, usually 7700"

// connectError explains a connection that did not come up.
func (l *nodeConn) connectError() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if _, ok := errors.AsType[tls.RecordHeaderError](l.lastErr); ok {
		return hint(errors.New("the node does not use TLS"), "leave out the --tls flags")
	}
	if _, ok := errors.AsType[x509.HostnameError](l.lastErr); ok {
		return hint(rootCause(l.lastErr), "the node's certificate has to list the address, see tkcoord cert node --host")
	}
	if _, ok := errors.AsType[x509.UnknownAuthorityError](l.lastErr); ok {
		return hint(errors.New("its certificate is of an authority that is not in --tls-ca"), "take the ca.pem of this cluster")
	}
	if op, ok := errors.AsType[*net.OpError](l.lastErr); ok && op.Op == "remote error" { // an alert of TLS
		return hint(fmt.Errorf("it refuses the certificate: %w", rootCause(op)), "--tls-cert and --tls-dir choose another one")
	}
	if l.lastErr != nil && strings.Contains(l.lastErr.Error(), "ALPN") { // TLS, for something else
		return hint(errors.New("it is not a gRPC server"), wrongPortHint)
	}
	// If only one end uses TLS, the node closes the connection. The client sees
	// the end of the stream, or a reset.
	closed := l.lastErr == nil || errors.Is(l.lastErr, io.EOF) || errors.Is(l.lastErr, syscall.ECONNRESET)
	switch {
	case closed && l.secure:
		return hint(errors.New("it closed the connection"), "it is not a gRPC server, or refuses the certificate")
	case closed:
		return hint(errors.New("it does not speak plain gRPC"), wrongPortHint+", and --tls-dir if the node has TLS")
	}
	return rootCause(l.lastErr)
}

// rootCause shortens a network error: "dial tcp 127.0.0.1:7700: connect: connection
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

// recordingCreds notes why a handshake fails.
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

// recordingConn notes why reading fails. With TLS 1.3 that is where a client
// learns that its certificate was refused.
type recordingConn struct {
	net.Conn
	owner *nodeConn
}

func (w recordingConn) Read(p []byte) (int, error) {
	n, err := w.Conn.Read(p)
	if err != nil && !errors.Is(err, net.ErrClosed) { // that is gRPC giving up after another one
		w.owner.recordError(err)
	}
	return n, err
}
