// Package gateway implements the relay that takes the place of Envoy Gateway's rate limit
// service. The relay turns the rules that the gateway's controller sends over xDS into policies of
// a cluster, and passes the calls of the gateway's Envoys on to the nodes. It uses only the
// cluster's public API and stores nothing, so any number of replicas can run. See
// docs/operators/envoy-gateway.md.
package gateway

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"path"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/policyproto"
)

const (
	// retryInterval is the pause after a failure to reach the controller or the cluster.
	retryInterval = time.Second
	// callTimeout bounds each call that the relay makes for itself, except those that may visit all
	// keys.
	callTimeout = 10 * time.Second
	// shutdownDelay is how long a relay that stops goes on serving. The Envoys learn only after a
	// while that its pod is terminating, and they do not retry a call.
	shutdownDelay = 5 * time.Second
	// drainTime bounds how long the relay then waits for the calls in flight.
	drainTime = 5 * time.Second
)

// A Config has the settings of a Relay. All fields are required.
type Config struct {
	// Name is a DNS label that identifies the installation of Envoy Gateway. The relay manages the
	// policies whose names begin with policy.RelayPrefix, Name and a colon.
	Name string
	// NodeAddresses are the addresses of the nodes' gRPC listeners, and EnvoyAddresses those of
	// their listeners for Envoy.
	NodeAddresses, EnvoyAddresses []string
	// NodeOptions has the credentials for both kinds of listener.
	NodeOptions []grpc.DialOption
	// ControllerAddress is the address of the controller's xDS server, and NodeID is the relay's
	// identity there.
	ControllerAddress, NodeID string
	// ControllerOptions has the credentials for the controller.
	ControllerOptions []grpc.DialOption
	// Credentials secures the connections from the gateway's Envoys.
	Credentials credentials.TransportCredentials
	Log         *slog.Logger
}

// A Relay connects one installation of Envoy Gateway to a cluster while Run is running.
type Relay struct {
	cfg Config
	// prefix begins the name of each policy that the relay manages.
	prefix string
	// admin and deciders reach the nodes' gRPC listeners and their listeners for Envoy.
	admin    tkcoordv1.AdminClient
	deciders *nodePool
	// hasStarted is true once the cluster has accepted the relay's credential on both listeners,
	// and the relay has either reached the controller or found rules of the gateway in the cluster.
	hasStarted atomic.Bool

	registry      *prometheus.Registry
	calls         *prometheus.CounterVec
	rejectedRules prometheus.Gauge
	lastSync      prometheus.Gauge
}

// New returns a Relay that has not connected yet.
func New(cfg Config) *Relay {
	r := &Relay{cfg: cfg, prefix: policy.RelayPrefix + cfg.Name + ":", registry: prometheus.NewRegistry()}
	metrics := promauto.With(r.registry)
	r.calls = metrics.NewCounterVec(prometheus.CounterOpts{
		Name: "tkcoord_gateway_calls_total", Help: "Calls of Envoys that the relay has passed on, by their gRPC status.",
	}, []string{"code"})
	r.rejectedRules = metrics.NewGauge(prometheus.GaugeOpts{
		Name: "tkcoord_gateway_rejected_rules", Help: "Rules and domains of the latest snapshot that the relay could not apply.",
	})
	r.lastSync = metrics.NewGauge(prometheus.GaugeOpts{
		Name: "tkcoord_gateway_last_sync_timestamp_seconds", Help: "When the relay last applied or confirmed a snapshot, or 0.",
	})
	return r
}

// Handler serves /healthcheck and /metrics.
//
// The gateway uses /healthcheck for its startup, readiness and liveness probes. The check fails
// until the relay has started, so that a wrong address or credential stops a rollout. It never
// fails afterwards, because a restart would repair neither cluster nor controller.
func (r *Relay) Handler() http.Handler {
	mux := http.NewServeMux()
	mux.Handle("GET /metrics", promhttp.HandlerFor(r.registry, promhttp.HandlerOpts{}))
	mux.HandleFunc("GET /healthcheck", func(w http.ResponseWriter, _ *http.Request) {
		if !r.hasStarted.Load() {
			http.Error(w, "the relay has not reached the cluster or the controller yet; its log says why", http.StatusServiceUnavailable)
		}
	})
	return mux
}

// Run serves Envoys on l and applies the gateway's rules until ctx ends. It then serves for some
// more seconds, finishes the calls in flight, and closes l. Run may be called only once.
func (r *Relay) Run(ctx context.Context, l net.Listener) error {
	defer l.Close()
	nodes, err := dialNodes(r.cfg.NodeAddresses, r.cfg.NodeOptions)
	if err != nil {
		return err
	}
	defer nodes.close()
	r.admin = tkcoordv1.NewAdminClient(nodes)
	r.deciders, err = dialNodes(r.cfg.EnvoyAddresses, r.cfg.NodeOptions)
	if err != nil {
		return err
	}
	defer r.deciders.close()

	server := grpc.NewServer(grpc.Creds(r.cfg.Credentials), grpc.WaitForHandlers(true))
	server.RegisterService(&grpc.ServiceDesc{
		ServiceName: envoyv1.RateLimitService,
		Methods:     []grpc.MethodDesc{{MethodName: path.Base(envoyv1.ShouldRateLimit), Handler: r.forwardCall}},
	}, nil)
	ctx, cancel := context.WithCancel(ctx)
	var tasks sync.WaitGroup
	defer tasks.Wait()
	defer cancel()
	expired := make(chan expiredPolicies)
	tasks.Go(func() { r.deleteExpiredPolicies(ctx, expired) })
	tasks.Go(func() {
		r.retryUntilSuccess(ctx, "cannot use the cluster", r.checkAccess)
		s := &syncer{Relay: r, expired: expired}
		defer s.disconnect()
		r.retryUntilSuccess(ctx, "cannot apply the gateway's rules; the earlier rules stay in force", s.followController)
	})
	tasks.Go(func() {
		<-ctx.Done()
		time.Sleep(shutdownDelay)
		defer time.AfterFunc(drainTime, server.Stop).Stop()
		server.GracefulStop()
	})
	if err := server.Serve(l); ctx.Err() == nil {
		return fmt.Errorf("serve Envoys on %s: %w", l.Addr(), err)
	}
	return nil
}

// forwardCall passes a call of Envoy on to one node, with Envoy's deadline. The node's response or
// error goes back unchanged, so that the gateway's failClosed setting decides a request that the
// cluster cannot decide.
func (r *Relay) forwardCall(_ any, ctx context.Context, read func(any) error, _ grpc.UnaryServerInterceptor) (any, error) {
	req, res := new(envoyv1.RateLimitRequest), new(envoyv1.RateLimitResponse)
	if err := read(req); err != nil {
		return nil, err
	}
	req.Domain = r.translateDomain(req.Domain)
	for _, d := range req.Descriptors {
		for _, e := range d.Entries {
			entry := translateEntry(e.Key, string(e.Value))
			e.Key, e.Value = entry.Key, []byte(entry.Value)
		}
	}
	err := r.deciders.Invoke(ctx, envoyv1.ShouldRateLimit, req, res)
	r.calls.WithLabelValues(status.Code(err).String()).Inc()
	return res, err
}

// checkAccess returns nil if the relay reaches both listeners, and the cluster would accept a
// policy with its prefix. It changes nothing.
func (r *Relay) checkAccess(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	example := policyproto.ToProto(policy.NewDomain(r.translateDomain("example"), nil))
	_, err := r.admin.PreviewPolicies(ctx, &tkcoordv1.PreviewPoliciesRequest{Put: []*tkcoordv1.Policy{example}})
	if err != nil {
		return fmt.Errorf("preview a change of the policies %s*: %w", r.prefix, err)
	}
	if _, err := grpc_health_v1.NewHealthClient(r.deciders).Check(ctx, &grpc_health_v1.HealthCheckRequest{}); err != nil {
		return fmt.Errorf("reach a node's listener for Envoy: %w", err)
	}
	return nil
}

// retryUntilSuccess calls attempt until it succeeds or ctx ends. It logs the failures as warnings,
// and repeats the same one only once a minute.
func (r *Relay) retryUntilSuccess(ctx context.Context, warning string, attempt func(context.Context) error) {
	var logged string
	var loggedAt time.Time
	for {
		err := attempt(ctx)
		if err == nil || ctx.Err() != nil {
			return
		}
		if err.Error() != logged || time.Since(loggedAt) >= time.Minute {
			logged, loggedAt = err.Error(), time.Now()
			r.cfg.Log.Warn(warning, "err", err)
		}
		sleep(ctx, retryInterval)
	}
}

// sleep waits until d has passed or ctx ends.
func sleep(ctx context.Context, d time.Duration) {
	select {
	case <-ctx.Done():
	case <-time.After(d):
	}
}
