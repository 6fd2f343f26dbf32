// Package envoy is a node's listener for Envoys. It serves the rate limit service (RLS), which Envoy asks about
// each request, the rate limit quota service (RLQS, see package quota), and health. docs/envoy.md is for users.
package envoy

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"path"
	"sync"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/access"
	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/rpclimit"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server/envoy/quota"
	"github.com/tkcoord/tkcoord/server/tier"
	"github.com/tkcoord/tkcoord/strategy"
	"go.opentelemetry.io/otel/metric"
	"golang.org/x/sync/errgroup"
	"golang.org/x/time/rate"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/status"
)

// Config is what a Server needs of its node. Only Credentials, Authorize and GuardStream may be nil.
// rpc.Server has most of the functions.
type Config struct {
	// Credentials secure the listener; nil is plaintext. Authorize judges a call; with nil everybody may make it.
	Credentials credentials.TransportCredentials
	Authorize   func(ctx context.Context, method, policy string) (*access.Identity, error)
	// GuardStream runs the handler of a stream, and ends the stream when its caller is no longer authorised.
	GuardStream func(stream grpc.ServerStream, method string, handler func(grpc.ServerStream) error) error

	Ready    func() error // nil once the node has the cluster's policies, also during later elections
	Policies func() (all []*policy.Policy, changed <-chan struct{})
	Clock    func() clock.Millis // of the cluster
	Tier     *tier.Tier
	Peek     func(ctx context.Context, policy, key string) (strategy.Decision, error)
	Consume  func(ctx context.Context, parts []policy.Part) []strategy.Consumption
	Record   func(ctx context.Context, parts []policy.Part, v strategy.StackDecision, took time.Duration)
	Quota    quota.Config
	Meter    metric.Meter
	Log      *slog.Logger
}

// maxMessage bounds the encoded size of a message in bytes. An Envoy reports all its buckets in one
// message, with about 70 bytes for each.
const maxMessage = 32 << 20

// requestLimit leaves room for maxDescriptors descriptors of 64 entries each, with 1 MiB of text.
var requestLimit = rpclimit.Fixed(8 << 20)

// reportLimit bounds the decoded size of an RLQS usage report. A bucket takes about 650 bytes of memory and,
// if it names a policy and a key, at least 30 bytes on the wire. The limit grows with the encoded size,
// so that a short message cannot claim the memory that the largest report needs.
func reportLimit(encodedBytes int) int { return min(4<<20+22*encodedBytes, 384<<20) }

// A Server answers Envoys while Run runs.
type Server struct {
	cfg                            Config
	grpc                           *grpc.Server
	health                         *health.Server
	quotas                         *quota.Service
	domains                        atomic.Pointer[domains] // nil while the node is not ready
	counts                         counts
	undecidedLog, unknownDomainLog rate.Sometimes // of the log

	reports       errgroup.Group  // reported costs that are on their way to the log
	reporting     context.Context // the context of those reports; it ends when the server stops
	stopReporting context.CancelFunc
}

// NewServer returns a server that does nothing yet.
func NewServer(cfg Config) (*Server, error) {
	quotas, err := quota.New(cfg.Quota)
	if err != nil {
		return nil, err
	}
	if cfg.Authorize == nil {
		anonymous := new(access.Identity)
		cfg.Authorize = func(context.Context, string, string) (*access.Identity, error) { return anonymous, nil }
	}
	s := &Server{cfg: cfg, health: health.NewServer(), quotas: quotas}
	s.undecidedLog.Interval, s.unknownDomainLog.Interval = 10*time.Second, time.Minute
	s.reports.SetLimit(maxPendingReports)
	s.reporting, s.stopReporting = context.WithCancel(context.Background())
	s.grpc = grpc.NewServer(append(rpclimit.ServerOptions(maxMessage),
		grpc.Creds(cfg.Credentials), grpc.MaxConcurrentStreams(4096),
		grpc.StaticStreamWindowSize(1<<20), grpc.StaticConnWindowSize(4<<20), grpc.NumStreamWorkers(128), // as in package rpc
		// NB: gRPC makes Timeout the TCP_USER_TIMEOUT. So a stream ends if an assignment is not received in that time: see G7.
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: 10 * time.Second, Timeout: 2 * time.Second}),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: 500 * time.Millisecond, PermitWithoutStream: true}),
		grpc.WaitForHandlers(true),
	)...)
	s.grpc.RegisterService(&grpc.ServiceDesc{
		ServiceName: envoyv1.RateLimitService,
		Methods:     []grpc.MethodDesc{{MethodName: path.Base(envoyv1.ShouldRateLimit), Handler: s.handleCall}},
	}, nil)
	s.grpc.RegisterService(&grpc.ServiceDesc{
		ServiceName: envoyv1.QuotaService,
		Streams: []grpc.StreamDesc{
			{StreamName: path.Base(envoyv1.StreamQuotas), Handler: s.handleStream, ServerStreams: true, ClientStreams: true},
		},
	}, nil)
	grpc_health_v1.RegisterHealthServer(s.grpc, s.health)
	s.setHealth(grpc_health_v1.HealthCheckResponse_NOT_SERVING)
	return s, s.instrument(cfg.Meter)
}

func (s *Server) handleCall(_ any, ctx context.Context, read func(any) error, _ grpc.UnaryServerInterceptor) (any, error) {
	identity, err := s.cfg.Authorize(ctx, envoyv1.ShouldRateLimit, "")
	if err != nil {
		return nil, err
	}
	req := new(envoyv1.RateLimitRequest)
	if err := rpclimit.Receive(read, req, requestLimit); err != nil {
		return nil, err
	}
	if len(identity.Policies) > 0 {
		if _, err := s.cfg.Authorize(ctx, envoyv1.ShouldRateLimit, policy.DomainName(req.Domain)); err != nil {
			return nil, err
		}
	}
	res, err := s.shouldRateLimit(ctx, req)
	s.counts.recordCall(res, err)
	if err != nil {
		s.undecidedLog.Do(func() {
			s.cfg.Log.Warn("requests of Envoy are not decided, and left to its failure_mode_deny", "err", err)
		})
	}
	return res, err
}

func (s *Server) handleStream(_ any, stream grpc.ServerStream) error {
	if s.cfg.GuardStream == nil {
		return s.serveQuotas(stream)
	}
	return s.cfg.GuardStream(stream, envoyv1.StreamQuotas, s.serveQuotas)
}

func (s *Server) serveQuotas(stream grpc.ServerStream) error {
	identity, err := s.cfg.Authorize(stream.Context(), envoyv1.StreamQuotas, "")
	if err != nil {
		return err
	}
	if s.domains.Load() == nil {
		return errNotReady
	}
	err = s.quotas.Serve(stream.Context(), quotaConn{stream}, identity.MayUse)
	if _, ok := status.FromError(err); !ok {
		return status.Error(codes.Unavailable, err.Error())
	}
	return err
}

// A quotaConn adapts a stream to quota.Conn.
type quotaConn struct{ stream grpc.ServerStream }

func (c quotaConn) Send(m *envoyv1.QuotaResponse) error { return c.stream.SendMsg(m) }

func (c quotaConn) Recv() (*envoyv1.UsageReports, error) {
	m := new(envoyv1.UsageReports)
	if err := rpclimit.Receive(c.stream.RecvMsg, m, reportLimit); err != nil {
		return nil, err
	}
	return m, nil
}

var errNotReady = status.Error(codes.Unavailable, "this node is not ready")

// Run serves until ctx ends or Drain is called, and closes the listener.
func (s *Server) Run(ctx context.Context, l net.Listener) error {
	ctx, cancel := context.WithCancel(ctx)
	var watcher sync.WaitGroup
	watcher.Go(func() {
		s.watchPolicies(ctx)
		s.grpc.Stop()
		s.finishReports()
	})
	err := s.grpc.Serve(readyListener{l, s})
	cancel()
	watcher.Wait()
	s.quotas.Close()
	if err != nil && !errors.Is(err, grpc.ErrServerStopped) {
		return fmt.Errorf("serve Envoys on %s: %w", l.Addr(), err)
	}
	return nil
}

// readyListener closes new connections while the node is not ready. Envoy can then try another node, while an error would
// be its answer. It may not have noticed that this one has restarted.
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
		_ = conn.Close() // nothing was sent
	}
}

// drainTime bounds how long Drain waits for calls, and then for reported costs.
const drainTime = 2 * time.Second

// Drain sends Envoys to other nodes. It answers the calls that are under way, and assigns credits for the time
// until each Envoy connects again. Call it while the node can still reach its cluster.
func (s *Server) Drain() {
	s.health.Shutdown()
	s.quotas.Drain()
	defer time.AfterFunc(drainTime, s.grpc.Stop).Stop()
	s.grpc.GracefulStop()
	s.finishReports()
}

// watchPolicies keeps rules and health up to date until ctx ends. A node that is not ready has no rules: it may not know
// a domain yet, and would let all its requests pass.
func (s *Server) watchPolicies(ctx context.Context) {
	for {
		var changed <-chan struct{}
		ready := s.cfg.Ready() == nil
		if ready {
			var all []*policy.Policy
			all, changed = s.cfg.Policies()
			s.applyPolicies(all)
			s.setHealth(grpc_health_v1.HealthCheckResponse_SERVING)
		} else {
			s.domains.Store(nil)
			s.quotas.SetPolicies(nil)
			s.setHealth(grpc_health_v1.HealthCheckResponse_NOT_SERVING)
		}
		if !s.awaitChange(ctx, ready, changed) {
			return
		}
	}
}

// awaitChange waits until the policies or the readiness change. It reports false if ctx ends first.
func (s *Server) awaitChange(ctx context.Context, ready bool, changed <-chan struct{}) bool {
	t := time.NewTicker(10 * time.Millisecond)
	defer t.Stop()
	if ready {
		t.Reset(200 * time.Millisecond)
	}
	for ready == (s.cfg.Ready() == nil) {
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
	for _, p := range all {
		byName[p.Name] = p
	}
	s.quotas.SetPolicies(byName)
	s.domains.Store(newDomains(byName))
	s.cfg.Tier.Refresh()
}

func (s *Server) setHealth(to grpc_health_v1.HealthCheckResponse_ServingStatus) {
	for _, name := range []string{"", envoyv1.RateLimitService, envoyv1.QuotaService, "ratelimit"} {
		// the last one is that of envoyproxy/ratelimit
		s.health.SetServingStatus(name, to)
	}
}
