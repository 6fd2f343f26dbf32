package server

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/handshake"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/server/batch"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/envoy"
	"github.com/tkcoord/tkcoord/server/guard"
	"github.com/tkcoord/tkcoord/server/httpapi"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
	"github.com/tkcoord/tkcoord/server/nodelease"
	"github.com/tkcoord/tkcoord/server/upstream"
)

// EdgeConfig describes one edge process. Start from DefaultEdgeConfig.
type EdgeConfig struct {
	// SDK has the cluster's addresses, the edge's credential and its fail mode. OpenEdge sets its Logger and its Meter.
	SDK edge.Config
	// ExplainUnreachable is upstream.Config.ExplainUnreachable. It may be nil.
	ExplainUnreachable func(context.Context) error

	// API, EnvoyAddress and HTTPAddress are like those fields of Config. A listener with an empty address is off.
	API                       APIConfig
	EnvoyAddress, HTTPAddress string
	// Network replaces the operating system's network. It may be nil.
	Network Network
	// Callers has the tokens of the listeners for the HTTP API and Envoy, all with the role client. If it is nil, they need no token.
	Callers *access.Callers
	// TLS secures those two listeners with a server certificate, and needs Callers. It may be nil.
	TLS *pki.TLS
	// MetricsCallers has the tokens for /metrics, with the role reader. If it is nil, only this machine gets the metrics.
	MetricsCallers *access.Callers

	// Limits has the bounds for the callers.
	Limits guard.Limits

	// ShutdownDelay is how long the edge keeps serving, although it is not ready, before it shuts down.
	ShutdownDelay time.Duration
	Log           *slog.Logger
}

// DefaultEdgeConfig returns a configuration that lacks only the cluster's addresses and the listeners.
func DefaultEdgeConfig() EdgeConfig {
	return EdgeConfig{SDK: nodelease.DefaultConfig().Edge, Log: slog.Default()}
}

// An Edge is a process that serves the HTTP API, forward authentication and Envoy's rate limit service from leased credits. It stores
// nothing.
type Edge struct {
	cfg EdgeConfig

	// OpenEdge creates the components in this order.
	listeners listeners
	metrics   *edgeMetrics
	cluster   *upstream.Cluster
	holder    *nodelease.Holder
	decider   *decide.Decider
	guard     *guard.Guard
	api       *httpapi.Server // api is nil without its listener, and so is envoy.
	envoy     *envoy.Server

	isStopping atomic.Bool
	killed     context.Context // killed ends when Kill is called.
	kill       context.CancelFunc
}

// OpenEdge binds the listeners and begins to connect to the cluster, which may be down. The edge does not answer requests until Run
// is called. The caller must call Close unless OpenEdge returns an error.
func OpenEdge(cfg EdgeConfig) (*Edge, error) {
	e := &Edge{cfg: cfg}
	e.killed, e.kill = context.WithCancel(context.Background())
	for _, step := range []func() error{e.listen, e.openMetrics, e.openCore, e.openFrontEnds} {
		if err := step(); err != nil {
			return nil, errors.Join(err, e.Close())
		}
	}
	return e, nil
}

func (e *Edge) listen() error {
	l, cfg := &e.listeners, &e.cfg
	return l.openSlots(cfg.Network, []listenerSlot{
		{&l.api, "api", "the HTTP API", cfg.API.Address, cfg.API.Address != "", true},
		{&l.envoy, "envoy", "Envoys", cfg.EnvoyAddress, cfg.EnvoyAddress != "", true},
		{&l.http, "http", "HTTP", cfg.HTTPAddress, cfg.HTTPAddress != "", false},
	})
}

func (e *Edge) openMetrics() (err error) {
	e.metrics, err = newEdgeMetrics(func() bool { return e.CheckReady() == nil })
	return err
}

// openCore creates what the front ends share.
func (e *Edge) openCore() (err error) {
	sdk := e.cfg.SDK
	sdk.Meter = e.metrics.meter()
	if e.cfg.Network != nil {
		sdk.DialOptions = append(slices.Clip(sdk.DialOptions), grpc.WithContextDialer(e.cfg.Network.Dial))
	}
	e.cluster, err = upstream.Open(upstream.Config{SDK: sdk, ExplainUnreachable: e.cfg.ExplainUnreachable, Log: e.cfg.Log})
	if err != nil {
		return err
	}
	c := e.cluster
	e.holder = nodelease.NewWithEdge(c.Edge(), c.Now)
	e.decider = decide.New(decide.Config{
		Catalog: c.Catalog(), View: c, Cluster: c, Recorder: c, Linger: c.Linger, FailsOpen: sdk.Fail == edge.FailOpen,
	})
	e.decider.UseCredits(e.holder)
	e.guard = guard.NewForEdge(guard.EdgeConfig{
		Log: e.cfg.Log, TLS: e.cfg.TLS, Callers: e.cfg.Callers, Limits: e.cfg.Limits,
		IsReady: c.IsServing, IsStopping: e.isStopping.Load,
	})
	return nil
}

func (e *Edge) openFrontEnds() (err error) {
	c, g, backend := e.cluster, e.guard, edgeBackend{e.cluster, e}
	if e.listeners.api != nil {
		e.api = httpapi.NewServer(httpapi.Config{
			Guard: g, Backend: backend, PassOn: c.PassOn, Clock: c.Now, Hosts: e.cfg.API.Hosts, Log: e.cfg.Log,
			Batches: &batch.Server{Guard: g, Decider: e.decider, Observe: backend.countCharge, Log: e.cfg.Log},
		})
	}
	if e.listeners.envoy != nil {
		e.envoy, err = envoy.NewServer(envoy.Config{
			Credentials: g.Credentials(handshake.Envoy), Authorize: g.Authorize,
			Gate: g.Gate(), GateName: g.GateName, Tap: g.Tap, Registrar: g.Registrar, CountResponse: g.CountResponse,
			HasRules: c.HasPolicies, IsReady: func() bool { return e.CheckReady() == nil }, Policies: c.Catalog().Policies,
			Clock: c.Now, Decide: backend.decide, Upstream: backend, Meter: e.metrics.meter(), Log: e.cfg.Log,
		})
	}
	return err
}

// errEdgeStopping is the result of Edge.CheckReady during a shutdown.
var errEdgeStopping = errors.New("it is shutting down")

// CheckReady returns why the edge should not be sent traffic, or nil. An edge stays ready while its cluster is unreachable.
func (e *Edge) CheckReady() error {
	if e.isStopping.Load() {
		return errEdgeStopping
	}
	return e.cluster.CheckReady()
}

// WaitReady blocks until the edge is ready. It returns the error of ctx if ctx ends first.
func (e *Edge) WaitReady(ctx context.Context) error { return awaitSuccess(ctx, e.CheckReady) }

// Run serves until ctx ends. It then finishes the requests in flight, returns the edge's credits, and returns nil. It returns earlier
// if Kill is called or a listener fails. Run must be called at most once.
func (e *Edge) Run(ctx context.Context) error {
	// The components keep running after ctx has ended, because a graceful shutdown needs them.
	running, stop := context.WithCancel(context.WithoutCancel(ctx))
	defer stop()
	g, running := errgroup.WithContext(running)
	g.Go(func() error {
		e.cluster.Run(running)
		return nil
	})
	if e.api != nil {
		g.Go(func() error { return e.api.Run(running, e.listeners.api) })
	}
	if e.envoy != nil {
		g.Go(func() error { return e.envoy.Run(running, e.listeners.envoy) })
	}
	if e.listeners.http != nil {
		l := limitListener(e.listeners.http, e.cfg.Limits.OpenFiles, e.guard.Handshakes())
		g.Go(func() error { return serveHTTP(running, l, e.httpHandler()) })
	}
	select {
	case <-running.Done():
	case <-e.killed.Done():
	case <-ctx.Done():
		e.drain()
	}
	stop()
	return g.Wait()
}

// drain ends the calls in flight, and then returns the credits.
func (e *Edge) drain() {
	e.isStopping.Store(true)
	e.cfg.Log.Info("shutting down", "delay", e.cfg.ShutdownDelay)
	select {
	case <-time.After(e.cfg.ShutdownDelay):
	case <-e.killed.Done():
		return
	}
	ctx, cancel := context.WithTimeout(e.killed, DrainTimeout)
	defer cancel()
	var frontEnds sync.WaitGroup
	if e.envoy != nil {
		frontEnds.Go(e.envoy.Drain)
	}
	if e.api != nil {
		frontEnds.Go(func() { e.api.Drain(ctx) })
	}
	frontEnds.Wait()
	if err := e.holder.Close(); err != nil {
		e.cfg.Log.Warn("failed to return some credits of this edge", "err", err)
	}
}

// Kill makes Run return without returning credits, so that the cluster sees a crash. Kill does not wait for Run, and may be called
// more than once.
func (e *Edge) Kill() { e.kill() }

// Close releases the listeners and the connections. If Run was called, it must have returned.
func (e *Edge) Close() error {
	// OpenEdge also calls Close after a failure, when only some of the components exist.
	if e.holder != nil {
		e.holder.Abandon()
	}
	return e.listeners.close()
}

// APIAddr returns the local address of the listener for the HTTP API, or nil if the edge has none.
func (e *Edge) APIAddr() net.Addr { return addressOf(e.listeners.api) }

// EnvoyAddr returns the local address of the Envoy listener, or nil if the edge has none.
func (e *Edge) EnvoyAddr() net.Addr { return addressOf(e.listeners.envoy) }

// HTTPAddr returns the local address of the listener for probes and metrics, or nil if the edge has none.
func (e *Edge) HTTPAddr() net.Addr { return addressOf(e.listeners.http) }

// httpHandler returns the handler for /metrics, /healthz and /readyz, which are like those of a node.
func (e *Edge) httpHandler() http.Handler {
	mux := http.NewServeMux()
	metrics := throttled(newMetricsHandler(func(io.Writer) error { return nil }, e.metrics.registry, e.cfg.Log).ServeHTTP)
	if e.cfg.MetricsCallers != nil {
		metrics = requireRole(e.cfg.MetricsCallers, metrics, access.Reader)
	} else {
		metrics = requireLoopback(metrics)
	}
	mux.HandleFunc("GET /metrics", metrics)
	mux.HandleFunc("GET /healthz", func(w http.ResponseWriter, _ *http.Request) { respondProbe(w, nil) })
	mux.HandleFunc("GET /readyz", func(w http.ResponseWriter, _ *http.Request) {
		err := e.CheckReady()
		if err != nil {
			err = fmt.Errorf("the edge is not ready: %w", err)
		}
		respondProbe(w, err)
	})
	mux.HandleFunc("/", respondUnrouted)
	return mux
}

// requireLoopback returns a handler that passes a request to h only if it comes from this machine, and not from a web page.
func requireLoopback(h http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		client, err := netip.ParseAddrPort(r.RemoteAddr)
		if err != nil || !client.Addr().Unmap().IsLoopback() || !httpapi.HasPrivateHost(r) {
			plainText(w, http.StatusForbidden, "other machines need a token for the metrics: start the edge with --metrics-token-file")
			return
		}
		h(w, r)
	}
}

// An edgeBackend is what the front ends of an edge call. It implements httpapi.Backend and envoy.Upstream.
type edgeBackend struct {
	*upstream.Cluster
	edge *Edge
}

// decide decides a charge of any front end, and counts the result.
func (b edgeBackend) decide(ctx context.Context, r *decide.Request) (decide.Result, error) {
	res, err := b.edge.decider.Decide(ctx, r)
	b.countCharge(r, &res, err)
	return res, err
}

func (b edgeBackend) countCharge(r *decide.Request, res *decide.Result, err error) {
	b.edge.metrics.countCharge(b.Catalog(), r, res, err)
}

// Decide implements httpapi.Backend.
func (b edgeBackend) Decide(ctx context.Context, r *decide.Request) (decide.Result, error) {
	res, err := b.decide(ctx, r)
	if res.Failure != nil {
		res.Failure = rpcerr.Public(res.Failure, b.edge.cfg.Log)
	}
	if err != nil {
		return res, rpcerr.Public(err, b.edge.cfg.Log)
	}
	return res, nil
}

// Undo implements httpapi.Backend.
func (b edgeBackend) Undo(ctx context.Context, r *decide.Request) (decide.Result, error) {
	res, err := b.edge.decider.Undo(ctx, r)
	return res, rpcerr.Public(err, b.edge.cfg.Log)
}

// NodeState implements httpapi.Backend. An edge is never a leader, and is worth asking even in an outage, because it has its leases.
func (b edgeBackend) NodeState() string {
	switch {
	case !b.IsServing():
		return "unavailable"
	case b.edge.isStopping.Load():
		return "draining"
	}
	return "follower"
}

// ShouldRateLimit implements envoy.Upstream.
func (b edgeBackend) ShouldRateLimit(
	ctx context.Context, req *envoyv1.RateLimitRequest, persists bool,
) (*envoyv1.RateLimitResponse, error) {
	res, err := b.Cluster.ShouldRateLimit(ctx, req, persists)
	b.edge.metrics.countPassedOn(b.Catalog(), req, res)
	return res, err
}

// AnswerUndecided implements envoy.Upstream.
func (b edgeBackend) AnswerUndecided(ctx context.Context, r *decide.Request, begin time.Time, err error) (decide.Result, error) {
	return b.edge.decider.AnswerUndecided(ctx, r, begin, err)
}
