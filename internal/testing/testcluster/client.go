package testcluster

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/testing/memnet"
)

// NewEdge returns an SDK client of the cluster with the default configuration. The client is closed
// when the test ends. Each call returns an independent client, like a separate instance of a
// service.
func (c *Cluster) NewEdge() *edge.Edge {
	c.t.Helper()
	e, err := edge.Open(context.Background(), c.EdgeConfig())
	if err != nil {
		c.t.Fatalf("servertest: open an edge: %v", err)
	}
	// Close fails if the test left the cluster unreachable, which is not an error of the test.
	c.t.Cleanup(func() { _ = e.Close() })
	return e
}

// EdgeConfig returns the SDK's default configuration with the addresses of the cluster, the dial
// option that reaches them, and a new edge ID. To add dial options, append to DialOptions. The
// caller must close the edge that it opens with this configuration.
func (c *Cluster) EdgeConfig() edge.Config {
	cfg := edge.DefaultConfig()
	cfg.Addresses = c.addresses(grpcPort)
	cfg.DialOptions = []grpc.DialOption{grpc.WithContextDialer(c.network.client.Dial)}
	cfg.Logger = c.options.logger
	return cfg
}

// Conn returns a new connection to the cluster's gRPC services, such as RateLimiter and Admin. The
// connection uses any running node, and is closed when the test ends. It connects on first use.
func (c *Cluster) Conn(opts ...grpc.DialOption) *grpc.ClientConn {
	c.t.Helper()
	return c.dial(c.addresses(grpcPort), opts)
}

// Conn is like [Cluster.Conn], but the connection uses only this node.
func (n *Node) Conn(opts ...grpc.DialOption) *grpc.ClientConn {
	n.cluster.t.Helper()
	return n.cluster.dial([]string{n.address(grpcPort)}, opts)
}

// HTTPClient returns a new client that can reach the HTTP API of the nodes at their [Node.APIURL]. Its
// connections are closed when the test ends.
func (c *Cluster) HTTPClient() *http.Client { return c.newHTTPClient(c.network.client) }

// HTTPClientAt is like HTTPClient for a client on a new host, which does not count as the machine of a node or an edge.
func (c *Cluster) HTTPClientAt(ip string) *http.Client { return c.newHTTPClient(c.network.NewHost(ip)) }

func (c *Cluster) newHTTPClient(host *memnet.Host) *http.Client {
	transport := &http.Transport{DialContext: func(ctx context.Context, _, address string) (net.Conn, error) {
		return host.Dial(ctx, address)
	}}
	c.t.Cleanup(transport.CloseIdleConnections)
	return &http.Client{Transport: transport}
}

// APIURL returns the base URL of the node's HTTP API, which only [Cluster.HTTPClient] can reach.
func (n *Node) APIURL() string { return "http://" + n.address(apiPort) }

// EnvoyConn returns a new connection to the cluster's implementation of Envoy's rate limit
// service. It waits until a node accepts the connection, which is closed when the test ends.
func (c *Cluster) EnvoyConn(opts ...grpc.DialOption) *grpc.ClientConn {
	c.t.Helper()
	return c.dialEnvoy(c.addresses(envoyPort), opts)
}

// EnvoyConn is like [Cluster.EnvoyConn], but the connection uses only this node.
func (n *Node) EnvoyConn(opts ...grpc.DialOption) *grpc.ClientConn {
	n.cluster.t.Helper()
	return n.cluster.dialEnvoy([]string{n.address(envoyPort)}, opts)
}

func (c *Cluster) dialEnvoy(addresses []string, opts []grpc.DialOption) *grpc.ClientConn {
	c.t.Helper()
	conn := c.dial(addresses, opts)
	// The Envoy listener starts to accept connections slightly after its node has become ready.
	c.await("connect to the Envoy listener", func() error {
		conn.Connect()
		if state := conn.GetState(); state != connectivity.Ready {
			return fmt.Errorf("the connection is in state %v", state)
		}
		return nil
	})
	return conn
}

// quickReconnect makes a connection find a restarted node within milliseconds.
var quickReconnect = grpc.WithConnectParams(grpc.ConnectParams{
	Backoff:           backoff.Config{BaseDelay: 10 * time.Millisecond, Multiplier: 1.6, MaxDelay: 100 * time.Millisecond},
	MinConnectTimeout: 5 * time.Second,
})

// dial returns a connection that uses the first of the addresses that accepts it.
func (c *Cluster) dial(addresses []string, opts []grpc.DialOption) *grpc.ClientConn {
	c.t.Helper()
	var state resolver.State
	for _, address := range addresses {
		state.Addresses = append(state.Addresses, resolver.Address{Addr: address})
	}
	nodes := manual.NewBuilderWithScheme("servertest")
	nodes.InitialState(state)
	conn, err := grpc.NewClient("servertest:///"+c.name, append([]grpc.DialOption{
		grpc.WithResolvers(nodes),
		grpc.WithContextDialer(c.network.client.Dial),
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithChainUnaryInterceptor(wire.UploadLargeRequests),
		quickReconnect,
	}, opts...)...)
	if err != nil {
		c.t.Fatalf("servertest: connect to cluster %s: %v", c.name, err)
	}
	c.t.Cleanup(func() { _ = conn.Close() }) // Close fails only if the test has closed conn already.
	return conn
}
