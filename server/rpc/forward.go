package rpc

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/internal/wire"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/transport"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// errNoLeader means that there is no leader to which this node may forward a request.
var errNoLeader = errors.New("no leader to forward to")

// forwardedByHeader is the request metadata key that marks a forwarded request. Such a request is
// not forwarded again, because after a change of leader two nodes could otherwise send it back and
// forth.
const forwardedByHeader = "tkcoord-forwarded-by"

// A Forwarder maintains the gRPC connections to the nodes that this node talks to. It is safe for
// concurrent use.
type Forwarder struct {
	node  *transport.Node
	creds credentials.TransportCredentials
	// dial is nil to use TCP.
	dial func(ctx context.Context, hostport string) (net.Conn, error)

	// traces is nil if tracing is off. It must be set before the first request.
	traces *tracing
	// token authenticates this node to other nodes, and may be nil. It must be set before the first
	// request.
	token credentials.PerRPCCredentials

	// closing tracks the connections that disconnect is closing.
	closing sync.WaitGroup

	mu     sync.Mutex // guards the fields below
	conns  map[destination]*grpc.ClientConn
	closed bool
}

// A destination identifies a connection. Relayed calls of normal priority have a connection of their own,
// so that no other request waits behind them in a socket.
type destination struct {
	address  string
	priority admission.Priority
}

// NewForwarder returns a Forwarder that opens its connections on demand. If dial is nil, the
// connections use TCP.
func NewForwarder(
	node *transport.Node, creds credentials.TransportCredentials, dial func(ctx context.Context, hostport string) (net.Conn, error),
) *Forwarder {
	return &Forwarder{node: node, creds: creds, dial: dial, conns: make(map[destination]*grpc.ClientConn)}
}

// LeaderConn returns a connection to the leader, and the context in which to forward the request of
// ctx. It fails with errNoLeader if no leader is known, if this node is the leader, or if the
// request has already been forwarded.
func (f *Forwarder) LeaderConn(ctx context.Context) (context.Context, *grpc.ClientConn, error) {
	if len(metadata.ValueFromIncomingContext(ctx, forwardedByHeader)) > 0 {
		return nil, nil, fmt.Errorf("%w: the call was forwarded already", errNoLeader)
	}
	l, ok := f.node.Leader()
	if !ok || l.Address == "" || l.ID == f.node.ID() {
		return nil, nil, errNoLeader
	}
	conn, err := f.ConnTo(l.Address)
	if err != nil {
		return nil, nil, err
	}
	return withCallerHeader(metadata.AppendToOutgoingContext(ctx, forwardedByHeader, f.node.ID()), f.node.ID(), int64(f.node.Wall())),
		conn, nil
}

// ConnTo returns the shared connection to the node at address, and creates the connection if
// necessary.
func (f *Forwarder) ConnTo(address string) (*grpc.ClientConn, error) {
	return f.connFor(destination{address, admission.High})
}

func (f *Forwarder) connFor(to destination) (*grpc.ClientConn, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.closed {
		return nil, fmt.Errorf("%w: this node is shutting down", errNoLeader)
	}
	if c, ok := f.conns[to]; ok {
		return c, nil
	}
	options := []grpc.DialOption{
		grpc.WithTransportCredentials(f.creds),
		// Without keepalive, a connection across a partition that drops packets stays open for
		// about 15 minutes.
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 5 * time.Second, Timeout: 2 * time.Second, PermitWithoutStream: true}),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: quickBackoff, MinConnectTimeout: 2 * time.Second}),
		grpc.WithChainUnaryInterceptor(wire.UploadLargeRequests),
		grpc.WithDisableRetry(), // The client decides whether to retry.
		grpc.WithNoProxy(),      // Nodes connect to each other directly, regardless of HTTPS_PROXY.
	}
	if f.dial != nil {
		options = append(options, grpc.WithContextDialer(f.dial))
	}
	if f.token != nil {
		options = append(options, grpc.WithPerRPCCredentials(f.token))
	}
	options = append(options, f.traces.dialOptions()...)
	c, err := grpc.NewClient("passthrough:///"+to.address, options...)
	if err != nil {
		return nil, fmt.Errorf("connect to %s: %w", to.address, err)
	}
	f.conns[to] = c
	return c, nil
}

// disconnect closes the connections to the node at address, if there are any. Their calls fail with the
// code CANCELLED.
func (f *Forwarder) disconnect(address string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, p := range admission.Priorities {
		if c, ok := f.conns[destination{address, p}]; ok {
			delete(f.conns, destination{address, p})
			// Close fails the calls at once, but may then wait for seconds to send a GOAWAY frame.
			f.closing.Go(func() { _ = c.Close() }) // Close fails only if c is closed already.
		}
	}
}

// forwardingError classifies the error of a forwarded request. A status from the leader is returned
// unchanged. A broken or closed connection becomes transport.ErrOutcomeUnknown, because the leader may have
// executed the request.
func forwardingError(err error) error {
	if code := status.Code(err); code != codes.Unavailable && code != codes.Canceled {
		return err
	}
	if reason.Of(err) != "" {
		return err
	}
	return fmt.Errorf("%w: connection to the leader: %w", transport.ErrOutcomeUnknown, errors.New(status.Convert(err).Message()))
}

// Close closes all connections.
func (f *Forwarder) Close() error {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.closed = true
	f.closing.Wait()
	var errs []error
	for a, c := range f.conns {
		errs = append(errs, c.Close())
		delete(f.conns, a)
	}
	return errors.Join(errs...)
}
