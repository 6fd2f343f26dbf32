package rpc

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/access"
	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/pki"
	"github.com/tkcoord/tkcoord/internal/rpclimit"
	"github.com/tkcoord/tkcoord/server/monitor"
	"github.com/tkcoord/tkcoord/transport"
	"go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/reflection"
)

// MaxMessage bounds a request, in bytes. It is far more than fits into one log
// entry. So a request with a key of a MiB, for example, is still read, and
// refused with the name of that field.
const MaxMessage = 2 << 20

// streamWorkers serve calls without starting a goroutine for each. Calls beyond
// them start one.
const streamWorkers = 128

// quickBackoff is short, so that calls can be forwarded to a node soon after
// its restart.
var quickBackoff = backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: 500 * time.Millisecond}

// Config is what a server needs beside its node.
type Config struct {
	Listener net.Listener
	// TLS secures the listener. Then every client must have a certificate. nil is
	// plaintext.
	TLS *pki.TLS
	// DenyList is the node's list of revoked certificates, whose state Access.Certificates reports. May be nil.
	DenyList *pki.DenyList
	// Dial makes connections to other nodes; nil dials TCP.
	Dial func(ctx context.Context, hostport string) (net.Conn, error)
	// Observe is called after every call, for metrics. May be nil.
	Observe func(method string, code codes.Code, took time.Duration)
	Log     *slog.Logger

	// Undecided is called when the fail mode answers, with the number of keys. May
	// be nil.
	Undecided func(keys int)
	// Fail is the answer to checks while nobody can decide. "" is FailClosed.
	Fail FailMode
	// FleetSecrets and MonitorSecrets return the secrets of which callers of Fleet and
	// Monitor must show one. If there is none, that service is for callers on this machine
	// and for those who have a role. nil is none.
	FleetSecrets, MonitorSecrets func() []string
	// Callers gives roles to tokens, and to certificates that name none. nil: none. Without
	// it and TLS, whoever reaches the listener may do everything.
	Callers *access.Callers
	// Lenient lets callers do what their roles do not allow, and only counts that. What is
	// for nodes stays theirs.
	Lenient bool
	// Refused is called for each call that a role did not allow, for metrics. enforced is
	// whether it was refused. May be nil.
	Refused func(method string, enforced bool)
	// Monitor says whether to serve Monitor, which shows what the Hub has
	// recorded.
	Monitor bool
	Hub     *monitor.Hub
	// Parent is the link to the parent of this cluster; nil at a root.
	Parent Parent
	// Record records every decision. May be nil.
	Record *Recorder
	// Traces makes spans of calls and commands; nil makes none. Set
	// transport.NodeConfig.Timed with it.
	Traces trace.TracerProvider
}

// A Server is the gRPC server of a node, with all its services.
type Server struct {
	cfg       Config
	grpc      guardedServer
	health    *health.Server
	forwarder *Forwarder
	relay     *relay
	catalog   *catalog
	node      *transport.Node
	drain     chan struct{}
	traces    *tracing

	limiter *RateLimiter
	audit   *Auditor
	roles   access.Snapshot // of Config.Callers, when the server was made
	edges   *Edge

	fleetGate, monitorGate secretGate
	refusals               *refusals
	connections            connectionSet
}

// NewServer returns a server. It serves while Run runs.
func NewServer(cfg Config, node *transport.Node) *Server {
	creds := insecure.NewCredentials()
	if cfg.TLS != nil {
		creds = cfg.TLS.Credentials()
	}
	if cfg.Refused == nil {
		cfg.Refused = func(string, bool) {}
	}
	s := &Server{
		cfg: cfg, node: node, health: health.NewServer(), drain: make(chan struct{}),
		forwarder: NewForwarder(node, creds, cfg.Dial), catalog: newCatalog(node.Replica()),
		fleetGate:   secretGate{name: "fleet", header: reason.FleetSecretHeader, secrets: secretsOf(cfg.FleetSecrets)},
		monitorGate: secretGate{name: "monitor", header: reason.MonitorSecretHeader, secrets: secretsOf(cfg.MonitorSecrets)},
	}
	s.refusals = &refusals{observe: cfg.Refused, log: cfg.Log, all: make(map[refusedCaller]*tkcoordv1.Refusal)}
	if cfg.TLS == nil && cfg.Callers != nil {
		s.forwarder.token = nodeToken{cfg.Callers}
	}
	s.traces = newTracing(cfg.Traces)
	s.forwarder.traces = s.traces
	s.audit = newAuditor(node, s.forwarder, cfg.Log)
	if cfg.Callers != nil {
		s.roles = cfg.Callers.Snapshot()
	}
	s.relay = newRelay(s.forwarder, cfg.Log)
	s.grpc.owner = s
	s.grpc.Server = grpc.NewServer(append(slices.Concat(s.traces.serverOptions(), rpclimit.ServerOptions(MaxMessage)),
		grpc.Creds(s.credentials()),
		grpc.MaxConcurrentStreams(4096),
		// Otherwise gRPC measures each connection with a ping after nearly each call of an edge.
		grpc.StaticStreamWindowSize(1<<20), grpc.StaticConnWindowSize(4<<20),
		grpc.NumStreamWorkers(streamWorkers), // their stacks have grown already
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: 10 * time.Second, Timeout: 5 * time.Second}),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: 2 * time.Second, PermitWithoutStream: true}),
		grpc.WaitForHandlers(true),
	)...)
	s.registerPublic()
	s.edges = &Edge{dispatcher: s.limiter.dispatcher, log: cfg.Log, drain: s.drain}
	tkcoordv1.RegisterEdgeServer(s.grpc, s.edges)
	admin := &Admin{
		node: node, parent: cfg.Parent, forwarder: s.forwarder, saving: make(chan struct{}, 1), audit: s.audit, drain: s.drain, log: cfg.Log,
	}
	tkcoordv1.RegisterAdminServer(s.grpc, admin)
	tkcoordv1.RegisterRegionServer(s.grpc, &Region{edges: s.edges, fleetGate: &s.fleetGate})
	tkcoordv1.RegisterRegionsServer(s.grpc, &Regions{admin: admin})
	tkcoordv1.RegisterNodeServer(s.grpc, &Node{node: node, audit: s.audit})
	tkcoordv1.RegisterAccessServer(s.grpc, accessService{server: s})
	grpc_health_v1.RegisterHealthServer(s.grpc, &healthService{Server: s.health, drain: s.drain})
	reflection.Register(s.grpc)
	return s
}

// registerPublic registers the services of the public contract, and those that
// nodes need among themselves for it.
func (s *Server) registerPublic() {
	d := &dispatcher{node: s.node, relay: s.relay, catalog: s.catalog, parent: s.cfg.Parent, hub: s.cfg.Hub, traces: s.traces, log: s.cfg.Log}
	d.lenient = s.cfg.Lenient
	fail := s.cfg.Fail
	if fail == "" {
		fail = FailClosed
	}
	undecided := s.cfg.Undecided
	if undecided == nil {
		undecided = func(int) {}
	}
	s.limiter = &RateLimiter{dispatcher: d, failMode: fail, countUndecided: undecided, recorder: s.cfg.Record, log: s.cfg.Log}
	throttlekitv1.RegisterRateLimiterServer(s.grpc, s.limiter)
	throttlekitv1.RegisterFleetServer(s.grpc, &Fleet{dispatcher: d})
	tkcoordv1.RegisterRelayServer(s.grpc, &Relay{dispatcher: d, authorize: s.authorizeRelayed, log: s.cfg.Log, drain: s.drain})
	// Without Monitor here, those of other nodes still want to know.
	tkcoordv1.RegisterObserveServer(s.grpc, &Observe{node: s.node.ID(), hub: s.cfg.Hub, authorize: s.authorizeObserver, drain: s.drain})
	if !s.cfg.Monitor {
		return
	}
	throttlekitv1.RegisterMonitorServer(s.grpc, &Monitor{
		node: s.node, hub: s.cfg.Hub, failMode: string(fail), log: s.cfg.Log, drain: s.drain,
		peers: &clusterObserver{node: s.node, forwarder: s.forwarder, secrets: s.monitorGate.secrets, log: s.cfg.Log},
	})
}

// Configured reports whether this node knows a policy with this name.
func (s *Server) Configured(policy string) bool { return s.catalog.find(policy) != nil }

// Peers returns the connections through which the node talks to others, for
// transport.Node.Run.
func (s *Server) Peers() Peers { return Peers{s.forwarder} }

// Run serves until ctx ends. Then it waits at most grace for calls that are
// under way, ends those that are left, and returns.
func (s *Server) Run(ctx context.Context, grace time.Duration) error {
	failed := make(chan error, 1)
	go func() { failed <- s.grpc.Serve(s.cfg.Listener) }()
	stop := context.AfterFunc(ctx, func() { s.stop(grace) })
	defer stop()
	reporting, done := context.WithCancel(ctx)
	var reports sync.WaitGroup
	reports.Go(func() { s.reportHealth(reporting) })
	reports.Go(func() { s.catalog.run(reporting) })
	if s.cfg.Fail == FailOpen {
		reports.Go(func() { s.limiter.watchLeader(reporting) })
	}
	reports.Go(func() { s.followRecalls(reporting) })
	reports.Go(func() { s.audit.logRecords(reporting) })
	reports.Go(func() { s.audit.watchRoles(reporting, s.cfg.Callers, s.roles) })
	err := <-failed
	done()
	reports.Wait()
	if ctx.Err() != nil {
		<-s.drain
		s.grpc.GracefulStop() // returns once stop is done
		err = nil
	}
	s.relay.close()
	if cerr := s.forwarder.Close(); err == nil {
		err = cerr
	}
	if err != nil {
		return fmt.Errorf("serve gRPC on %s: %w", s.cfg.Listener.Addr(), err)
	}
	return nil
}

func (s *Server) stop(grace time.Duration) {
	s.health.Shutdown()
	close(s.drain) // ends the streams
	hard := time.AfterFunc(grace, s.grpc.Stop)
	defer hard.Stop()
	s.grpc.GracefulStop()
}

// reportHealth updates the health service: a node serves when it knows the
// leader and has caught up.
func (s *Server) reportHealth(ctx context.Context) {
	t := time.NewTicker(200 * time.Millisecond)
	defer t.Stop()
	for {
		st := grpc_health_v1.HealthCheckResponse_SERVING
		if s.node.Ready() != nil {
			st = grpc_health_v1.HealthCheckResponse_NOT_SERVING
		}
		for _, name := range s.servedServices() {
			s.health.SetServingStatus(name, st)
		}
		if !s.catalog.current.Load().servesFleet {
			s.health.SetServingStatus(throttlekitv1.Fleet_ServiceDesc.ServiceName, grpc_health_v1.HealthCheckResponse_SERVICE_UNKNOWN)
		}
		select {
		case <-ctx.Done():
			return
		case <-t.C:
		}
	}
}

// servedServices names the services that the health service knows at present.
func (s *Server) servedServices() []string {
	all := []string{
		"", tkcoordv1.Edge_ServiceDesc.ServiceName, tkcoordv1.Admin_ServiceDesc.ServiceName,
		throttlekitv1.RateLimiter_ServiceDesc.ServiceName,
	}
	if s.cfg.Monitor {
		all = append(all, throttlekitv1.Monitor_ServiceDesc.ServiceName)
	}
	if s.catalog.current.Load().servesFleet {
		all = append(all, throttlekitv1.Fleet_ServiceDesc.ServiceName)
	}
	return all
}

// fleetDisabled reports whether no policy is federated, so that Fleet is not
// served. Only a node that is ready can tell. Before that its replica may be
// behind, and the leader decides.
func (s *Server) fleetDisabled() bool {
	if s.catalog.current.Load().servesFleet || s.node.Ready() != nil {
		return false
	}
	s.catalog.refresh() // it may lag behind the replica
	return !s.catalog.current.Load().servesFleet
}
