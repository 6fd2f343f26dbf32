package testcluster

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/internal/testing/memnet"
	"github.com/tkcoord/tkcoord/server"
)

// httpPort is the port of an edge's probes and metrics.
const httpPort = "7703"

// An EdgeProcess is what "tkcoord edge" runs, on a host of its own. It is killed when the test ends.
type EdgeProcess struct {
	cluster *Cluster
	ip      string
	host    *memnet.Host
	// server is nil once the process has ended.
	server *server.Edge
	cancel context.CancelFunc // cancel starts a graceful shutdown.
	done   chan error         // done receives the result of Edge.Run.
}

// NewEdgeProcess is like StartEdgeProcess, but waits until the edge is ready.
func (c *Cluster) NewEdgeProcess(configure ...func(*server.EdgeConfig)) *EdgeProcess {
	c.t.Helper()
	p := c.StartEdgeProcess(configure...)
	c.await("wait for the edge at "+p.ip, p.server.CheckReady)
	return p
}

// StartEdgeProcess starts an edge of the cluster with all listeners, after it has passed the configuration to each function.
func (c *Cluster) StartEdgeProcess(configure ...func(*server.EdgeConfig)) *EdgeProcess {
	c.t.Helper()
	c.network.edges++
	p := &EdgeProcess{cluster: c, ip: fmt.Sprintf("198.19.%d.%d", c.network.edges/256, c.network.edges%256), done: make(chan error, 1)}
	p.host = c.network.NewHost(p.ip)
	c.edges = append(c.edges, p)
	cfg := server.DefaultEdgeConfig()
	cfg.SDK.Addresses, cfg.Network, cfg.Log = c.addresses(grpcPort), p.host, c.options.logger.With("cluster", c.name)
	cfg.API.Address, cfg.EnvoyAddress, cfg.HTTPAddress = p.address(apiPort), p.address(envoyPort), p.address(httpPort)
	for _, f := range configure {
		f(&cfg)
	}
	e, err := server.OpenEdge(cfg)
	if err != nil {
		c.t.Fatalf("servertest: start an edge: %v", err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	p.server, p.cancel = e, cancel
	go func() { p.done <- e.Run(ctx) }()
	c.t.Cleanup(p.Kill)
	return p
}

// Stop shuts the edge down gracefully, as SIGTERM does. It does nothing if the edge has ended.
func (p *EdgeProcess) Stop() {
	if p.server != nil {
		p.cancel()
		p.close()
	}
}

// Kill crashes the edge, so that its credits are lost. It does nothing if the edge has ended.
func (p *EdgeProcess) Kill() {
	if p.server != nil {
		p.host.Kill()
		p.server.Kill()
		p.close()
	}
}

func (p *EdgeProcess) close() {
	if err := errors.Join(<-p.done, p.server.Close()); err != nil {
		p.cluster.t.Errorf("servertest: stop the edge at %s: %v", p.ip, err)
	}
	p.cancel()
	p.host.Kill()
	p.server = nil
	p.cluster.edges = slices.DeleteFunc(p.cluster.edges, func(other *EdgeProcess) bool { return other == p })
}

// Isolate cuts the edge off from its cluster until Cluster.Heal is called. Clients still reach it.
func (p *EdgeProcess) Isolate() { p.cluster.cutLinksTo(p.ip) }

// SetRoundTrip sets the round-trip time between the edge and the nodes of its cluster.
func (p *EdgeProcess) SetRoundTrip(d time.Duration) {
	for _, n := range p.cluster.Nodes {
		p.cluster.network.SetDistance(p.ip, n.ip, d)
	}
}

// Server returns the edge, or nil once it has ended.
func (p *EdgeProcess) Server() *server.Edge { return p.server }

// APIURL returns the base URL of the edge's HTTP API, which only [Cluster.HTTPClient] can reach.
func (p *EdgeProcess) APIURL() string { return "http://" + p.address(apiPort) }

// ProbeURL is like APIURL for the edge's probes and metrics.
func (p *EdgeProcess) ProbeURL() string { return "http://" + p.address(httpPort) }

// EnvoyConn is like [Cluster.EnvoyConn] for the edge.
func (p *EdgeProcess) EnvoyConn(opts ...grpc.DialOption) *grpc.ClientConn {
	p.cluster.t.Helper()
	return p.cluster.dialEnvoy([]string{p.address(envoyPort)}, opts)
}

func (p *EdgeProcess) address(port string) string { return net.JoinHostPort(p.ip, port) }
