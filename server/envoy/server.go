// Package envoy implements the listener for Envoy proxies, of a node or an edge process. It serves the rate limit service
// (RLS), which Envoy calls for each request, and gRPC health checks. docs/operators/envoy.md is the
// user guide.
//
// This package is not a stable API.
package envoy

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"path"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.opentelemetry.io/otel/metric"
	"golang.org/x/sync/errgroup"
	"golang.org/x/time/rate"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/tap"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/internal/rpclimit"
)

// An AuthorizeFunc returns the caller's identity, or an error if the caller may not call method on policy.
type AuthorizeFunc func(ctx context.Context, method, policy string) (*access.Identity, error)

// Config connects a Server to its process. Most of the functions are methods of guard.Guard. Credentials and Authorize may be
// nil. A node sets Refund and Settle, and an edge process sets Upstream instead.
type Config struct {
	// Credentials secures the listener. If it is nil, the listener uses plaintext.
	Credentials credentials.TransportCredentials
	// Authorize authorizes the calls at the listener. If it is nil, all calls are allowed.
	Authorize AuthorizeFunc

	// Gate admits the node's calls, and GateName returns the name under which a call enters it.
	Gate     *admission.Gate
	GateName func(context.Context) string
	// Tap returns the handle that sees each call as soon as its headers have arrived.
	Tap func(admission.Classifier) tap.ServerInHandle
	// NoteMistake records a call that shows a mistake in the configuration of its Envoy. It may be nil.
	NoteMistake func(ctx context.Context, err error, wasAllowed bool)
	// CountResponse returns what a handler returns in place of its response, so that the response counts against its caller.
	CountResponse func(ctx context.Context, res any) any
	// Registrar returns the registrar that bounds the calls of the health service.
	Registrar func(*grpc.Server) grpc.ServiceRegistrar

	// HasRules reports whether the node has the cluster's policies, which stays so while it has no leader.
	// Without them it serves no rules, because it would allow all requests of a domain that it does not know yet.
	HasRules func() bool
	// IsReady reports whether the node should be sent traffic, for the health service.
	IsReady func() bool
	// Policies returns the cluster's policies and a channel that signals their next change.
	Policies func() (all []*policy.Policy, changed <-chan struct{})
	// Clock returns this node's estimate of the cluster clock.
	Clock func() clock.Millis
	// Decide decides the charges of RLS calls, as decide.Decider.Decide does.
	Decide func(context.Context, *decide.Request) (decide.Result, error)
	// Refund gives the cost of part back to its key, but no more than the key has used. policies
	// is the access.Identity.Policies of the caller.
	Refund func(ctx context.Context, part fsm.Part, policies []string) error
	// Settle executes the settlement of a reservation in the cluster that has it.
	Settle func(context.Context, *fsm.Settle) error
	// Upstream takes the calls that only a node can answer.
	Upstream Upstream
	Meter    metric.Meter
	Log      *slog.Logger
}

// maxMessage bounds the encoded and the decoded size of a request in bytes. It is enough for
// maxDescriptors descriptors of 64 entries each, with 1 MiB of text.
const maxMessage = 8 << 20

var requestLimit = rpclimit.Fixed(maxMessage)

// A Server serves RLS to Envoy proxies while Run is running.
type Server struct {
	cfg    Config
	grpc   *grpc.Server
	health *health.Server
	// domains is nil while the node is not ready.
	domains atomic.Pointer[domains]
	// hasReservingRules is true if a rule of one of the domains has reserveFor.
	hasReservingRules atomic.Bool
	counts            counts
	// undecidedLog throttles the warning about failed calls.
	undecidedLog rate.Sometimes
	// lostReportLog throttles the warning about reported costs that are not counted.
	lostReportLog rate.Sometimes
	// secondCallLog and invalidReservationLog throttle the errors of checkSecondCall and reserve.
	secondCallLog, invalidReservationLog rate.Sometimes

	// isDraining is true once Drain has been called.
	isDraining atomic.Bool

	// reports runs the goroutines that commit reported costs to the Raft log. None is started once reportsClosed is true, which
	// reportsMu guards.
	reports       errgroup.Group
	reportsMu     sync.RWMutex
	reportsClosed bool
	// reporting is the context of those goroutines. finishReports cancels it.
	reporting     context.Context
	stopReporting context.CancelFunc
}

// NewServer returns a Server. Call Run to start serving.
func NewServer(cfg Config) (*Server, error) {
	if cfg.Authorize == nil {
		anonymous := new(access.Identity)
		cfg.Authorize = func(context.Context, string, string) (*access.Identity, error) { return anonymous, nil }
	}
	if cfg.NoteMistake == nil {
		cfg.NoteMistake = func(context.Context, error, bool) {}
	}
	s := &Server{cfg: cfg, health: health.NewServer()}
	s.undecidedLog.Interval = 10 * time.Second
	s.lostReportLog.Interval, s.secondCallLog.Interval, s.invalidReservationLog.Interval = 10*time.Second, time.Minute, time.Minute
	s.reports.SetLimit(maxPendingReports)
	s.reporting, s.stopReporting = context.WithCancel(context.Background())
	s.grpc = grpc.NewServer(append(rpclimit.ServerOptions(maxMessage),
		grpc.Creds(cfg.Credentials), grpc.MaxConcurrentStreams(4096), grpc.InTapHandle(cfg.Tap(s.classify)),
		// The window sizes and the number of workers are the same as in rpc.NewServer, which gives
		// the reasons.
		grpc.StaticStreamWindowSize(1<<20), grpc.StaticConnWindowSize(4<<20), grpc.NumStreamWorkers(128),
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: 10 * time.Second, Timeout: 2 * time.Second}),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: 500 * time.Millisecond, PermitWithoutStream: true}),
		grpc.WaitForHandlers(true),
	)...)
	s.grpc.RegisterService(describeService(func(ctx context.Context, read func(any) error) (any, error) {
		return s.handleCall(ctx, read, cfg.Authorize)
	}), nil)
	grpc_health_v1.RegisterHealthServer(cfg.Registrar(s.grpc), s.health)
	s.setHealth(grpc_health_v1.HealthCheckResponse_NOT_SERVING)
	return s, s.instrument(cfg.Meter)
}

// ServiceForEdges returns RLS as a service for the node's main gRPC server, to which edge processes pass on some calls. That server
// must have the credentials of the guard to which authorize belongs.
func (s *Server) ServiceForEdges(authorize AuthorizeFunc) *grpc.ServiceDesc {
	return describeService(func(ctx context.Context, read func(any) error) (any, error) {
		if s.isDraining.Load() { // The node could no longer finish a report after its call.
			return nil, errNotReady
		}
		return s.handleCall(ctx, read, authorize)
	})
}

// describeService returns the description of RLS with the given handler. read decodes the request.
func describeService(handle func(ctx context.Context, read func(any) error) (any, error)) *grpc.ServiceDesc {
	return &grpc.ServiceDesc{ServiceName: envoyv1.RateLimitService, Methods: []grpc.MethodDesc{{
		MethodName: path.Base(envoyv1.ShouldRateLimit),
		Handler: func(_ any, ctx context.Context, read func(any) error, _ grpc.UnaryServerInterceptor) (any, error) {
			return handle(ctx, read)
		},
	}}}
}

// classify implements admission.Classifier. While a rule has reserveFor, no call is shed by its headers, because only its request shows
// whether it returns a reservation; see reservationAdmitter.
func (s *Server) classify(_ context.Context, method string) (admission.Priority, bool) {
	return admission.Normal, method == envoyv1.ShouldRateLimit && !s.hasReservingRules.Load()
}

// handleCall is the gRPC handler of RLS. It authorizes and admits the call before it decodes the request.
func (s *Server) handleCall(ctx context.Context, read func(any) error, authorize AuthorizeFunc) (any, error) {
	identity, err := authorize(ctx, envoyv1.ShouldRateLimit, "")
	if err != nil {
		return nil, s.counts.recordRefusal(err)
	}
	call := s.cfg.Gate.NewCall(ctx, s.cfg.GateName(ctx), admission.Normal)
	defer call.Finish()
	if err := call.AwaitRequest(); err != nil {
		return nil, err
	}
	req := new(envoyv1.RateLimitRequest)
	if err := rpclimit.ReceiveAdmitted(read, req, requestLimit, reservationAdmitter{call}); err != nil {
		return nil, err
	}
	// A caller that is restricted to some policies must be allowed to use the request's domain.
	if len(identity.Policies) > 0 {
		if _, err := authorize(ctx, envoyv1.ShouldRateLimit, policy.DomainName(req.Domain)); err != nil {
			return nil, s.counts.recordRefusal(err)
		}
	}
	res, err := s.shouldRateLimit(call, req, identity)
	s.counts.recordCall(res, err)
	if err != nil {
		s.cfg.NoteMistake(ctx, err, false)
		s.undecidedLog.Do(func() {
			s.cfg.Log.Warn("cannot decide Envoy requests; Envoy applies its failure_mode_deny setting", "err", err)
		})
		return nil, err
	}
	return s.cfg.CountResponse(ctx, res), nil
}

// Run serves connections from l until ctx ends or Drain is called, and then closes l. If l is nil, Run serves only
// the calls of ServiceForEdges, until ctx ends.
func (s *Server) Run(ctx context.Context, l net.Listener) error {
	watch := func(ctx context.Context) {
		s.watchPolicies(ctx)
		s.grpc.Stop()
		s.finishReports()
	}
	if l == nil {
		watch(ctx)
		return nil
	}
	ctx, cancel := context.WithCancel(ctx)
	var watcher sync.WaitGroup
	watcher.Go(func() { watch(ctx) })
	err := s.grpc.Serve(readyListener{l, s})
	cancel()
	watcher.Wait()
	if err != nil && !errors.Is(err, grpc.ErrServerStopped) {
		return fmt.Errorf("serve Envoys on %s: %w", l.Addr(), err)
	}
	return nil
}

// A readyListener closes new connections while the node is not ready. Envoy can then try another
// node, whereas it would take an RPC error as the result of its request. Health checks are not
// enough, because Envoy may not have noticed that this node restarted.
type readyListener struct {
	net.Listener
	server *Server
}

func (l readyListener) Accept() (net.Conn, error) {
	for {
		conn, err := l.Listener.Accept()
		if err != nil || l.server.domains.Load() != nil {
			return conn, err
		}
		_ = conn.Close() // Nothing was sent, so the error does not matter.
	}
}

// drainTime bounds how long Drain waits for calls in flight, and then again how long it waits for
// reported costs.
const drainTime = 2 * time.Second

// Drain makes Envoys move to other nodes. It finishes the calls in flight. Call Drain while the node
// can still reach its cluster.
func (s *Server) Drain() {
	s.isDraining.Store(true)
	s.health.Shutdown()
	defer time.AfterFunc(drainTime, s.grpc.Stop).Stop()
	s.grpc.GracefulStop()
	s.finishReports()
}

// A readiness has the results of Config.HasRules and Config.IsReady.
type readiness struct{ hasRules, isReady bool }

func (s *Server) readiness() readiness {
	hasRules := s.cfg.HasRules()
	return readiness{hasRules, hasRules && s.cfg.IsReady()}
}

// watchPolicies keeps the rules and the health status up to date until ctx ends. A node that has only lost
// its leader keeps its rules, because it can still answer from its credits.
func (s *Server) watchPolicies(ctx context.Context) {
	var applied []*policy.Policy
	for {
		var changed <-chan struct{}
		current := s.readiness()
		if current.hasRules {
			var all []*policy.Policy
			all, changed = s.cfg.Policies()
			// The channel also signals other events, and a domain with many rules takes long to build.
			if s.domains.Load() == nil || !slices.Equal(all, applied) {
				s.applyPolicies(all)
			}
			applied = all
		} else {
			s.domains.Store(nil)
		}
		if current.isReady {
			s.setHealth(grpc_health_v1.HealthCheckResponse_SERVING)
		} else {
			s.setHealth(grpc_health_v1.HealthCheckResponse_NOT_SERVING)
		}
		if !s.awaitChange(ctx, current, changed) {
			return
		}
	}
}

// awaitChange waits until the policies or the node's readiness change. It returns false if ctx ends
// first.
func (s *Server) awaitChange(ctx context.Context, current readiness, changed <-chan struct{}) bool {
	t := time.NewTicker(10 * time.Millisecond)
	defer t.Stop()
	if current.hasRules {
		t.Reset(200 * time.Millisecond)
	}
	for current == s.readiness() {
		select {
		case <-ctx.Done():
			return false
		case <-changed:
			return true
		case <-t.C:
		}
	}
	return true
}

func (s *Server) applyPolicies(all []*policy.Policy) {
	byName := make(map[string]*policy.Policy, len(all))
	hasReservingRules := false
	for _, p := range all {
		byName[p.Name] = p
		hasReservingRules = hasReservingRules || slices.ContainsFunc(p.Rules, func(r policy.Rule) bool { return r.ReserveFor != 0 })
	}
	s.hasReservingRules.Store(hasReservingRules)
	s.domains.Store(newDomains(byName))
}

func (s *Server) setHealth(to grpc_health_v1.HealthCheckResponse_ServingStatus) {
	for _, name := range []string{"", envoyv1.RateLimitService, "ratelimit"} {
		// "ratelimit" is the health service name that envoyproxy/ratelimit uses.
		s.health.SetServingStatus(name, to)
	}
}
