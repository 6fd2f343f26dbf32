package rpc

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/reflection"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/server/batch"
	"github.com/tkcoord/tkcoord/server/catalog"
	"github.com/tkcoord/tkcoord/server/guard"
	"github.com/tkcoord/tkcoord/server/internal/rpclimit"
	"github.com/tkcoord/tkcoord/server/internal/tracing"
	"github.com/tkcoord/tkcoord/server/monitor"
	"github.com/tkcoord/tkcoord/server/route"
	"github.com/tkcoord/tkcoord/server/service"
	"github.com/tkcoord/tkcoord/transport"
)

// streamWorkers is the number of long-lived goroutines that gRPC uses to run handlers. When all are
// busy, gRPC starts a new goroutine for each request.
const streamWorkers = 128

// Config configures a Server. All fields are required unless their comments say otherwise.
type Config struct {
	Listener net.Listener
	Node     *transport.Node
	Catalog  *catalog.Catalog
	Guard    *guard.Guard
	Services *service.Services
	Router   *route.Router
	Log      *slog.Logger

	// RateLimitService is Envoy's service, for the calls that edge processes pass on. It authorizes and admits its calls itself.
	// It may be nil.
	RateLimitService *grpc.ServiceDesc
	// Listeners describes all listeners of the node, for Access.Diagnostics.
	Listeners []*tkcoordv1.Listener
	// Hub holds this node's monitoring data, and Recorder records every decision. Either may be nil.
	Hub      *monitor.Hub
	Recorder *monitor.Recorder
	// Traces is nil if tracing is off.
	Traces *tracing.Tracer
}

// A backend has the parts of the node that the handlers use. Its fields are those of Config.
type backend struct {
	node     *transport.Node
	catalog  *catalog.Catalog
	guard    *guard.Guard
	services *service.Services
	router   *route.Router
	batches  *batch.Server
	hub      *monitor.Hub
	recorder *monitor.Recorder
	traces   *tracing.Tracer
	log      *slog.Logger
	// drain is closed when the server begins to shut down.
	drain chan struct{}
}

// A Server is the gRPC server of a node, with all its services.
type Server struct {
	*backend
	listener net.Listener
	grpc     *guard.GRPCServer
	health   *health.Server
}

// NewServer returns a server with all services registered. Call Run to start serving.
func NewServer(cfg Config) *Server {
	b := &backend{
		node: cfg.Node, catalog: cfg.Catalog, guard: cfg.Guard, services: cfg.Services, router: cfg.Router,
		hub: cfg.Hub, recorder: cfg.Recorder, traces: cfg.Traces, log: cfg.Log, drain: make(chan struct{}),
		batches: &batch.Server{Guard: cfg.Guard, Decider: cfg.Services.Decider(), Traces: cfg.Traces, Log: cfg.Log},
	}
	s := &Server{backend: b, listener: cfg.Listener, health: health.NewServer()}
	s.grpc = s.guard.NewGRPCServer(append(slices.Concat(s.traces.ServerOptions(), rpclimit.ServerOptions(wire.MaxMessage)),
		grpc.MaxConcurrentStreams(4096),
		// With dynamic windows, gRPC would send a ping to estimate the bandwidth after nearly every
		// request of an edge.
		grpc.StaticStreamWindowSize(1<<20), grpc.StaticConnWindowSize(4<<20),
		grpc.NumStreamWorkers(streamWorkers), // Reused goroutines do not have to grow their stacks again.
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: 10 * time.Second, Timeout: 5 * time.Second}),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: 2 * time.Second, PermitWithoutStream: true}),
		grpc.WaitForHandlers(true),
	)...)

	throttlekitv1.RegisterRateLimiterServer(s.grpc, &RateLimiter{backend: b})
	throttlekitv1.RegisterFleetServer(s.grpc, &Fleet{backend: b})
	if s.services.Monitor != nil {
		throttlekitv1.RegisterMonitorServer(s.grpc, s.services.Monitor)
	}
	tkcoordv1.RegisterChargesServer(s.grpc, &Charges{backend: b})
	tkcoordv1.RegisterEdgeServer(s.grpc, &Edge{backend: b})
	tkcoordv1.RegisterKeysServer(s.grpc, s.services.Keys)
	tkcoordv1.RegisterAdminServer(s.grpc, s.services.Admin)
	tkcoordv1.RegisterRegionsServer(s.grpc, s.services.Regions)
	tkcoordv1.RegisterAccessServer(s.grpc, &accessService{backend: b, listeners: cfg.Listeners})
	tkcoordv1.RegisterUploadServer(s.grpc, newUploadService(s))
	tkcoordv1.RegisterRelayServer(s.grpc, &Relay{backend: b})
	tkcoordv1.RegisterRegionServer(s.grpc, &Region{backend: b})
	tkcoordv1.RegisterNodeServer(s.grpc, &Node{backend: b})
	tkcoordv1.RegisterObserveServer(s.grpc, s.services.Observe)
	if cfg.RateLimitService != nil {
		s.grpc.Server.RegisterService(cfg.RateLimitService, nil)
	}
	grpc_health_v1.RegisterHealthServer(s.grpc, &healthService{Server: s.health, drain: s.drain})
	reflection.Register(s.grpc)
	return s
}

// Run serves until ctx ends. It then waits up to grace for the requests in flight, cancels those
// that remain, and returns.
func (s *Server) Run(ctx context.Context, grace time.Duration) error {
	failed := make(chan error, 1)
	go func() { failed <- s.grpc.Serve(s.listener) }()
	stop := context.AfterFunc(ctx, func() { s.stop(grace) })
	defer stop()
	background, done := context.WithCancel(ctx)
	var reporting sync.WaitGroup
	reporting.Go(func() { s.reportHealth(background) })
	err := <-failed
	done()
	reporting.Wait()
	if ctx.Err() != nil {
		<-s.drain
		s.grpc.GracefulStop() // This call returns once s.stop has stopped the server.
		return nil
	}
	if err != nil {
		return fmt.Errorf("serve gRPC on %s: %w", s.listener.Addr(), err)
	}
	return nil
}

// stop ends the open streams, waits up to grace for the requests in flight, and then cancels those
// that remain.
func (s *Server) stop(grace time.Duration) {
	s.health.Shutdown()
	close(s.drain) // Closing drain ends the open streams.
	hard := time.AfterFunc(grace, s.grpc.Stop)
	defer hard.Stop()
	s.grpc.GracefulStop()
}

// reportHealth keeps the health service up to date until ctx ends.
func (s *Server) reportHealth(ctx context.Context) {
	t := time.NewTicker(route.HealthInterval)
	defer t.Stop()
	for {
		st := grpc_health_v1.HealthCheckResponse_SERVING
		if !s.services.ServiceHealth().IsReady() {
			st = grpc_health_v1.HealthCheckResponse_NOT_SERVING
		}
		for _, name := range s.servedServices() {
			s.health.SetServingStatus(name, st)
		}
		if !s.catalog.Current().ServesFleet {
			s.health.SetServingStatus(throttlekitv1.Fleet_ServiceDesc.ServiceName, grpc_health_v1.HealthCheckResponse_SERVICE_UNKNOWN)
		}
		select {
		case <-ctx.Done():
			return
		case <-t.C:
		}
	}
}

// servedServices returns the names of the services whose health is currently reported. The empty
// name stands for the whole node.
func (s *Server) servedServices() []string {
	all := []string{
		"", tkcoordv1.Edge_ServiceDesc.ServiceName, tkcoordv1.Admin_ServiceDesc.ServiceName, tkcoordv1.Keys_ServiceDesc.ServiceName,
		tkcoordv1.Charges_ServiceDesc.ServiceName, throttlekitv1.RateLimiter_ServiceDesc.ServiceName,
	}
	if s.services.Monitor != nil {
		all = append(all, throttlekitv1.Monitor_ServiceDesc.ServiceName)
	}
	if s.catalog.Current().ServesFleet {
		all = append(all, throttlekitv1.Fleet_ServiceDesc.ServiceName)
	}
	return all
}
