package gateway

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/fsm/wire"
)

const (
	// probeInterval is the pause between two health checks of a node, and probeTimeout bounds each
	// check.
	probeInterval, probeTimeout = 500 * time.Millisecond, time.Second
	// maxResponseBytes bounds a response of a node, and a snapshot of the controller.
	maxResponseBytes = 64 << 20
)

// A nodePool sends each unary call to one of several nodes, which take turns. It is safe for
// concurrent use.
//
// gRPC's own balancer is not enough. It notices a frozen node only through keepalives, after ten
// seconds, and it fails all calls while no node is ready, although a node without a leader can
// still wait for the election or decide from its credits.
type nodePool struct {
	nodes []*node
	turn  atomic.Uint64

	stopProbes context.CancelFunc
	probes     sync.WaitGroup
}

type node struct {
	conn *grpc.ClientConn
	// isReady is the result of the latest health check.
	isReady atomic.Bool
}

// dialNodes returns a pool for at least one address. The caller must close it.
func dialNodes(addresses []string, options []grpc.DialOption) (*nodePool, error) {
	options = append([]grpc.DialOption{
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: 100 * time.Millisecond, Multiplier: 2, Jitter: 0.2, MaxDelay: time.Second},
			MinConnectTimeout: 2 * time.Second,
		}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 2 * time.Second}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxResponseBytes)),
		grpc.WithChainUnaryInterceptor(wire.UploadLargeRequests),
	}, options...)
	ctx, cancel := context.WithCancel(context.Background())
	p := &nodePool{stopProbes: cancel}
	for _, address := range addresses {
		conn, err := grpc.NewClient("passthrough:///"+address, options...)
		if err != nil {
			p.close()
			return nil, fmt.Errorf("%s: %w", address, err)
		}
		n := &node{conn: conn}
		p.nodes = append(p.nodes, n)
		p.probes.Go(func() { n.probeHealth(ctx) })
	}
	return p, nil
}

func (p *nodePool) close() {
	p.stopProbes()
	p.probes.Wait()
	for _, n := range p.nodes {
		_ = n.conn.Close() // It fails only if the connection is already closed.
	}
}

// probeHealth keeps isReady up to date until ctx ends. Its calls also reopen a connection that was
// lost.
func (n *node) probeHealth(ctx context.Context) {
	for ctx.Err() == nil {
		limited, cancel := context.WithTimeout(ctx, probeTimeout)
		res, _ := grpc_health_v1.NewHealthClient(n.conn).Check(limited, &grpc_health_v1.HealthCheckRequest{})
		cancel()
		n.isReady.Store(res.GetStatus() == grpc_health_v1.HealthCheckResponse_SERVING)
		sleep(ctx, probeInterval)
	}
}

// Invoke implements grpc.ClientConnInterface. It tries another node only if the call was never
// sent. Envoy's calls have no ID, so a node that has received one may have charged it, whatever the
// error is.
func (p *nodePool) Invoke(ctx context.Context, method string, req, res any, options ...grpc.CallOption) (err error) {
	for _, n := range p.listCandidates() {
		var receiver peer.Peer // gRPC sets it once it has opened a stream for the call.
		err = n.conn.Invoke(ctx, method, req, res, append(slices.Clip(options), grpc.Peer(&receiver))...)
		if receiver.Addr != nil || status.Code(err) != codes.Unavailable {
			break
		}
	}
	return err
}

// listCandidates returns the nodes in the order in which a call tries them: the ready nodes,
// starting with the one whose turn it is, then those that are only connected, and then the rest.
func (p *nodePool) listCandidates() []*node {
	var ready, connected, rest []*node
	for _, n := range p.nodes {
		switch {
		case n.conn.GetState() != connectivity.Ready:
			rest = append(rest, n)
		case n.isReady.Load():
			ready = append(ready, n)
		default:
			connected = append(connected, n)
		}
	}
	turn := p.turn.Add(1)
	rotate := func(nodes []*node) []*node {
		first := turn % uint64(max(1, len(nodes)))
		return slices.Concat(nodes[first:], nodes[:first])
	}
	return slices.Concat(rotate(ready), rotate(connected), rest)
}

// NewStream implements grpc.ClientConnInterface.
func (p *nodePool) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	return p.listCandidates()[0].conn.NewStream(ctx, desc, method, options...)
}
