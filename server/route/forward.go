package route

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/tracing"
	"github.com/tkcoord/tkcoord/transport"
)

// errNoLeader means that there is no leader to which this node may forward a request.
var errNoLeader = errors.New("no leader to forward to")

// quickBackoff keeps reconnection delays short, so that calls can be forwarded to a node soon after
// it restarts.
var quickBackoff = backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: 500 * time.Millisecond}

// A Forwarder maintains the gRPC connections to the nodes that this node talks to. It is safe for
// concurrent use.
type Forwarder struct {
	node  *transport.Node
	creds credentials.TransportCredentials
	// dial is nil to use TCP.
	dial func(ctx context.Context, hostport string) (net.Conn, error)

	// traces is nil if tracing is off. It must be set before the first request.
	traces *tracing.Tracer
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

// OtherLeader returns the gRPC address of the leader. ok is false if that address is unknown, or if this node is the leader.
func (f *Forwarder) OtherLeader() (address string, ok bool) {
	l, isKnown := f.node.Leader()
	isOther := isKnown && l.ID != f.node.ID()
	return l.Address, isOther && l.Address != ""
}

// LeaderConn returns a connection to the leader, and the context in which to forward the request of
// ctx. It fails with errNoLeader if no leader is known, if this node is the leader, or if the
// request has already been forwarded.
func (f *Forwarder) LeaderConn(ctx context.Context) (context.Context, *grpc.ClientConn, error) {
	if incoming.FromContext(ctx).IsForwarded {
		return nil, nil, fmt.Errorf("%w: the call was forwarded already", errNoLeader)
	}
	address, ok := f.OtherLeader()
	if !ok {
		return nil, nil, errNoLeader
	}
	conn, err := f.ConnTo(address)
	if err != nil {
		return nil, nil, err
	}
	return incoming.ForwardContext(ctx, f.node.ID(), int64(f.node.Wall())), conn, nil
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
	options = append(options, f.traces.DialOptions()...)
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

// A nodeToken authenticates this node to other nodes with a bearer token, in clusters without TLS.
type nodeToken struct{ callers *access.Callers }

// GetRequestMetadata implements credentials.PerRPCCredentials.
func (n nodeToken) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"authorization": "Bearer " + n.callers.NodeToken()}, nil
}

// RequireTransportSecurity implements credentials.PerRPCCredentials.
func (nodeToken) RequireTransportSecurity() bool { return false }

// maxLeaderResponseBytes bounds the leader's response to a forwarded request. The rules of a few Envoy
// domains can exceed gRPC's default of 4 MiB.
const maxLeaderResponseBytes = 64 << 20

// AtLeader serves an administrative request that only the leader can execute. It calls local first. If local fails with
// transport.ErrNotLeader, AtLeader forwards the request to the leader, through the method remote of the gRPC client that
// client creates. The error is a status error.
func AtLeader[C, Q, R any](
	ctx context.Context,
	r *Router,
	req Q,
	client func(grpc.ClientConnInterface) C,
	remote func(C, context.Context, Q, ...grpc.CallOption) (R, error),
	local func() (R, error),
) (R, error) {
	res, err := local()
	if !errors.Is(err, transport.ErrNotLeader) {
		return res, r.Status(err)
	}
	fctx, conn, ferr := r.forwarder.LeaderConn(ctx)
	if ferr != nil {
		if !r.KnowsLeader() {
			err = r.explainLeaderless()
		}
		return res, r.Status(err)
	}
	res, err = remote(client(conn), fctx, req, grpc.MaxCallRecvMsgSize(maxLeaderResponseBytes))
	return res, r.Status(ForwardingError(err))
}

// ForwardingError classifies the error of a forwarded request. A status from the leader is returned
// unchanged. A broken or closed connection becomes transport.ErrOutcomeUnknown, because the leader may have
// executed the request.
func ForwardingError(err error) error {
	if code := status.Code(err); code != codes.Unavailable && code != codes.Canceled {
		return err
	}
	if reason.Of(err) != "" {
		return err
	}
	return fmt.Errorf("%w: connection to the leader: %w", transport.ErrOutcomeUnknown, errors.New(status.Convert(err).Message()))
}
