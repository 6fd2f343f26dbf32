package rpc

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/access"
	"github.com/tkcoord/tkcoord/internal/handshake"
	"github.com/tkcoord/tkcoord/internal/pki"
	"github.com/tkcoord/tkcoord/internal/preauth"
	"github.com/tkcoord/tkcoord/internal/rpclimit"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/decide"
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

// MaxMessage is the maximum size of an encoded request in bytes. It is much larger than a log
// entry, so that an oversized request, such as one with a key of 1 MiB, is still decoded and gets
// an error that names the offending field.
const MaxMessage = 2 << 20

// streamWorkers is the number of long-lived goroutines that gRPC uses to run handlers. When all are
// busy, gRPC starts a new goroutine for each request.
const streamWorkers = 128

// quickBackoff keeps reconnection delays short, so that calls can be forwarded to a node soon after
// it restarts.
var quickBackoff = backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: 500 * time.Millisecond}

// Config configures a Server.
type Config struct {
	Listener net.Listener
	// TLS secures the listener and requires a certificate from every client. If it is nil, the
	// listener uses plaintext.
	TLS *pki.TLS
	// AcceptsPlaintext makes the listeners with TLS also serve clients that use no TLS and present a token.
	AcceptsPlaintext bool
	// DenyList is the node's list of revoked certificates, whose state Access.Certificates reports.
	// It may be nil.
	DenyList *pki.DenyList
	// Files lists the reloaded files that no other field stands for.
	Files []ReloadedFile
	// Listeners describes all listeners of the node, for Access.Diagnostics.
	Listeners []*tkcoordv1.Listener
	// PolicyFile is the only source of the policies, unless it is nil.
	PolicyFile *PolicyFile
	// Dial opens connections to other nodes. If it is nil, the server uses TCP.
	Dial func(ctx context.Context, hostport string) (net.Conn, error)
	// Observe is called after every unary request and every item of Edge.Decide, for metrics. It may
	// be nil.
	Observe func(method string, code codes.Code, took time.Duration)
	Log     *slog.Logger

	// Undecided is called with the number of keys in each check that the cluster could not decide.
	// It may be nil.
	Undecided func(keys int)
	// KeyChanged is called at the leader, for metrics, with each call that has changed keys. action is set,
	// topup, revoke, reset or refund, and audited is true if the call has left an audit record. It may be nil.
	KeyChanged func(action string, audited bool)
	// Fail determines the response to checks that the cluster cannot decide. The zero value means
	// FailClosed.
	Fail FailMode
	// FleetSecrets and MonitorSecrets return the shared secrets of the Fleet and Monitor services.
	// A caller must present one of them. If a function is nil or returns no secrets, its service
	// accepts callers on this machine and callers that have a role.
	FleetSecrets, MonitorSecrets func() []string
	// TrustsRemoteCallers makes a service without secrets accept callers on other machines too.
	TrustsRemoteCallers bool
	// Callers assigns roles to tokens, and to certificates that name no role. It may be nil.
	// Without Callers and TLS, every client that can reach the listener may do everything.
	Callers *access.Callers
	// Lenient makes the server count and log the requests that a caller's role forbids, instead of
	// refusing them. Methods that are reserved for nodes and regions stay protected.
	Lenient bool
	// Refused is called, for metrics, with each request that the caller's role forbids. enforced is
	// false if Lenient let the request through. Refused may be nil.
	Refused func(method string, enforced bool)
	// Limits bounds the connections, streams and waiting calls of clients.
	Limits Limits
	// Monitor enables the Monitor service, which exposes the data that Hub has recorded.
	Monitor bool
	// Hub holds this node's monitoring data. It may be nil.
	Hub *monitor.Hub
	// Parent is the link to this cluster's parent. It is nil in a root cluster.
	Parent Parent
	// MaxQueueDelay is admission.Config.MaxDelay. Zero selects the default.
	MaxQueueDelay time.Duration
	// Queued is called, for metrics, with each call that had to wait for admission. It may be nil.
	Queued func(p admission.Priority, waited time.Duration)
	// Record records every decision. It may be nil.
	Record *Recorder
	// Traces provides the tracer for requests and proposals. If it is nil, tracing is off. Also set
	// transport.NodeConfig.Timed, so that the spans include the stages of a proposal.
	Traces trace.TracerProvider
}

// A Server is the gRPC server of a node, with all its services.
type Server struct {
	cfg       Config
	grpc      guardedServer
	health    *health.Server
	forwarder *Forwarder
	relays    *relays
	guard     *preauth.Guard
	gate      *admission.Gate
	catalog   *catalog
	node      *transport.Node
	// drain is closed when the server begins to shut down.
	drain  chan struct{}
	traces *tracing
	// unary has the handler of each unary method, which gRPC and the HTTP API share.
	unary map[string]unaryHandler

	admin   *Admin
	limiter *RateLimiter
	charges *Charges
	route   *chargeRoute
	audit   *Auditor
	scans   *scanner
	// roles is the snapshot of Config.Callers that NewServer took.
	roles access.Snapshot
	edges *Edge
	// files is the result of listFiles.
	files []ReloadedFile
	// backupErr is the argument of the last call of SetBackupError. It is nil before the first call.
	backupErr atomic.Pointer[error]
	// differingFiles is health.Facts.DifferingFiles. It is nil before the first comparison.
	differingFiles atomic.Pointer[map[string][]string]

	fleetGate, monitorGate secretGate
	// monitor is nil unless Config.Monitor is true.
	monitor     *Monitor
	refusals    *refusals
	connections connectionSet
	pools       pools
}

// NewServer returns a server for node with all services registered. Call Run to start serving.
func NewServer(cfg Config, node *transport.Node) *Server {
	creds := insecure.NewCredentials()
	if cfg.TLS != nil {
		creds = cfg.TLS.Credentials()
	}
	if cfg.Refused == nil {
		cfg.Refused = func(string, bool) {}
	}
	if cfg.KeyChanged == nil {
		cfg.KeyChanged = func(string, bool) {}
	}
	s := &Server{
		cfg: cfg, node: node, health: health.NewServer(), drain: make(chan struct{}),
		forwarder: NewForwarder(node, creds, cfg.Dial), catalog: newCatalog(node.Replica()),
		fleetGate:   secretGate{"fleet", reason.FleetSecretHeader, secretsOf(cfg.FleetSecrets), cfg.TrustsRemoteCallers},
		monitorGate: secretGate{"monitor", reason.MonitorSecretHeader, secretsOf(cfg.MonitorSecrets), cfg.TrustsRemoteCallers},
	}
	s.pools = newPools(node.Bounds(), cfg.Limits)
	s.scans = newScanner(node, s.pools.scans)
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
	s.files = s.listFiles()
	s.relays = newRelays(s.forwarder, s.node.MaxGather())
	s.guard, s.gate = newGuard(node.Handshakes()), s.newGate()
	s.unary = make(map[string]unaryHandler)
	s.grpc.owner, s.grpc.gated = s, make(map[string]admission.Priority)
	s.grpc.Server = grpc.NewServer(append(slices.Concat(s.traces.serverOptions(), rpclimit.ServerOptions(MaxMessage)),
		grpc.Creds(s.credentials(handshake.GRPC)),
		grpc.InTapHandle(s.Tap(s.classify)),
		grpc.MaxConcurrentStreams(4096),
		// With dynamic windows, gRPC would send a ping to estimate the bandwidth after nearly every
		// request of an edge.
		grpc.StaticStreamWindowSize(1<<20), grpc.StaticConnWindowSize(4<<20),
		grpc.NumStreamWorkers(streamWorkers), // Reused goroutines do not have to grow their stacks again.
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: 10 * time.Second, Timeout: 5 * time.Second}),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: 2 * time.Second, PermitWithoutStream: true}),
		grpc.WaitForHandlers(true),
	)...)
	peers := &clusterObserver{node: node, forwarder: s.forwarder, secrets: s.monitorGate.secrets, log: cfg.Log}
	s.registerPublic(peers)
	s.edges = &Edge{waiters: s.pools.waiters, server: s, dispatcher: s.limiter.dispatcher, log: cfg.Log, drain: s.drain}
	tkcoordv1.RegisterEdgeServer(s.grpc, s.edges)
	admin := &Admin{
		node: node, parent: cfg.Parent, forwarder: s.forwarder, saving: make(chan struct{}, 1), audit: s.audit, drain: s.drain,
		scans: s.scans, deriveHealth: s.Health, explainLeaderless: s.route.explainLeaderless, isAuthDisabled: s.authDisabled(),
		waiters: s.pools.waiters, log: cfg.Log, catalog: s.catalog, monitor: s.monitor, checkSafeToStop: s.CheckSafeToStop,
		traffic: trafficReader{hub: cfg.Hub, peers: peers, authorizeKeys: s.authorizeTrafficKeys},
	}
	s.admin, admin.policyFile = admin, cfg.PolicyFile
	tkcoordv1.RegisterAdminServer(s.grpc, admin)
	tkcoordv1.RegisterKeysServer(s.grpc, &Keys{dispatcher: s.limiter.dispatcher, admin: admin, denials: s.newDenialReader(), gate: s.gate})
	tkcoordv1.RegisterChargesServer(s.grpc, s.charges)
	tkcoordv1.RegisterRegionServer(s.grpc, &Region{edges: s.edges, fleetGate: &s.fleetGate})
	tkcoordv1.RegisterRegionsServer(s.grpc, &Regions{admin: admin, localities: &s.route.localities})
	tkcoordv1.RegisterNodeServer(s.grpc, &Node{node: node, audit: s.audit, decider: s.Decider(), digestFiles: s.digestFiles})
	tkcoordv1.RegisterUploadServer(s.grpc, newUploadService(s))
	tkcoordv1.RegisterAccessServer(s.grpc, accessService{server: s})
	grpc_health_v1.RegisterHealthServer(s.grpc, &healthService{Server: s.health, drain: s.drain})
	reflection.Register(s.grpc)
	return s
}

// registerPublic registers the throttlekit.v1 services, and the Relay and Observe services that
// nodes need to provide them.
func (s *Server) registerPublic(peers *clusterObserver) {
	d := &dispatcher{
		waiters: s.pools.waiters,
		node:    s.node,
		relays:  s.relays,
		gate:    s.gate,
		catalog: s.catalog,
		parent:  s.cfg.Parent,
		hub:     s.cfg.Hub,
		traces:  s.traces,
		log:     s.cfg.Log,

		callFailed: make(chan struct{}, 1),
	}
	d.lenient, d.countKeyChange, d.forwarder = s.cfg.Lenient, s.cfg.KeyChanged, s.forwarder
	fail := s.cfg.Fail
	if fail == "" {
		fail = FailClosed
	}
	undecided := s.cfg.Undecided
	if undecided == nil {
		undecided = func(int) {}
	}
	s.route = &chargeRoute{dispatcher: d, countUndecided: undecided}
	d.decider = s.route.newDecider(fail, s.cfg.Record)
	s.charges = &Charges{dispatcher: d, decider: d.decider, authorize: s.authorizeCharge, drain: s.drain}
	s.limiter = &RateLimiter{dispatcher: d, charges: s.charges, recorder: s.cfg.Record}
	throttlekitv1.RegisterRateLimiterServer(s.grpc, s.limiter)
	throttlekitv1.RegisterFleetServer(s.grpc, &Fleet{dispatcher: d})
	tkcoordv1.RegisterRelayServer(s.grpc, &Relay{dispatcher: d, authorize: s.authorizeRelayed, log: s.cfg.Log, drain: s.drain})
	// Observe is registered even if Monitor is disabled here, because other nodes may serve
	// Monitor.
	tkcoordv1.RegisterObserveServer(s.grpc, &Observe{
		node: s.node.ID(), hub: s.cfg.Hub, denials: s.newDenialReader(), authorize: s.authorizeObserver, drain: s.drain,
	})
	if !s.cfg.Monitor {
		return
	}
	s.monitor = &Monitor{
		node: s.node, hub: s.cfg.Hub, streams: s.pools.monitorStreams, failMode: string(fail), log: s.cfg.Log, drain: s.drain,
		scans: s.scans,
		peers: peers,
	}
	throttlekitv1.RegisterMonitorServer(s.grpc, s.monitor)
}

// Decider returns the node's Decider. A caller that is not a client's handler makes requests with
// the node's own permissions, and must name envoyv1.ShouldRateLimit as their method.
func (s *Server) Decider() *decide.Decider { return s.charges.decider }

// HasPolicy reports whether this node knows a policy with this name.
func (s *Server) HasPolicy(policy string) bool { return s.catalog.find(policy) != nil }

// PolicyLimit returns the limit that the decisions of a policy report for a key without a limit of its own,
// or 0 if this node does not know the policy.
func (s *Server) PolicyLimit(policy string) int64 {
	if e := s.catalog.find(policy); e != nil {
		return e.reportedLimit
	}
	return 0
}

// Peers returns the client through which this node calls other nodes. Pass it to
// transport.Node.Run.
func (s *Server) Peers() Peers { return Peers{s.forwarder} }

// Run serves until ctx ends. It then waits up to grace for the requests in flight, cancels those
// that remain, and returns.
func (s *Server) Run(ctx context.Context, grace time.Duration) error {
	failed := make(chan error, 1)
	go func() { failed <- s.grpc.Serve(s.cfg.Listener) }()
	stop := context.AfterFunc(ctx, func() { s.stop(grace) })
	defer stop()
	background, done := context.WithCancel(ctx)
	var tasks sync.WaitGroup
	tasks.Go(func() { s.reportHealth(background) })
	tasks.Go(func() { s.reportLocality(background) })
	tasks.Go(func() { s.compareWithPeers(background) })
	tasks.Go(func() { s.catalog.run(background) })
	tasks.Go(func() { logHolds(background, s.audit.node, s.audit.logger) })
	tasks.Go(func() { s.route.watchLeader(background, s.cfg.Fail == FailOpen) })
	tasks.Go(func() { s.audit.logRecords(background) })
	tasks.Go(func() { s.audit.watchRoles(background, s.cfg.Callers, s.roles) })
	err := <-failed
	done()
	tasks.Wait()
	if ctx.Err() != nil {
		<-s.drain
		s.grpc.GracefulStop() // This call returns once s.stop has stopped the server.
		err = nil
	}
	s.relays.close()
	if cerr := s.forwarder.Close(); err == nil {
		err = cerr
	}
	if err != nil {
		return fmt.Errorf("serve gRPC on %s: %w", s.cfg.Listener.Addr(), err)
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

// healthInterval is how often a node derives its health for the health service and for its requests.
const healthInterval = 200 * time.Millisecond

// reportHealth keeps the health service and dispatcher.health up to date until ctx ends.
func (s *Server) reportHealth(ctx context.Context) {
	t := time.NewTicker(healthInterval)
	defer t.Stop()
	for {
		report := s.ServiceHealth()
		s.route.health.Store(&report)
		st := grpc_health_v1.HealthCheckResponse_SERVING
		if !report.IsReady() {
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

// servedServices returns the names of the services whose health is currently reported. The empty
// name stands for the whole node.
func (s *Server) servedServices() []string {
	all := []string{
		"", tkcoordv1.Edge_ServiceDesc.ServiceName, tkcoordv1.Admin_ServiceDesc.ServiceName, tkcoordv1.Keys_ServiceDesc.ServiceName,
		tkcoordv1.Charges_ServiceDesc.ServiceName, throttlekitv1.RateLimiter_ServiceDesc.ServiceName,
	}
	if s.cfg.Monitor {
		all = append(all, throttlekitv1.Monitor_ServiceDesc.ServiceName)
	}
	if s.catalog.current.Load().servesFleet {
		all = append(all, throttlekitv1.Fleet_ServiceDesc.ServiceName)
	}
	return all
}

// fleetDisabled reports whether the Fleet service is unavailable because no policy has fleetLeases.
// It returns false if the node is not ready, because the replica may then be behind, and the leader
// must decide.
func (s *Server) fleetDisabled() bool {
	if s.catalog.current.Load().servesFleet || s.node.CheckJoined() != nil {
		return false
	}
	s.catalog.refresh() // The catalog may lag behind the replica.
	return !s.catalog.current.Load().servesFleet
}
