package guard

import (
	"cmp"
	"context"
	"log/slog"
	"runtime"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/internal/capacity"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/handshake"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/internal/security/preauth"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/catalog"
	"github.com/tkcoord/tkcoord/server/internal/tracing"
	"github.com/tkcoord/tkcoord/transport"
)

// Config configures a Guard. Node, Catalog, IsReady, IsBacklogged, Denied and Log are required.
type Config struct {
	Node    *transport.Node
	Catalog *catalog.Catalog
	Log     *slog.Logger

	// TLS secures the listeners, and requires a certificate from every client unless Callers has tokens of users.
	// If it is nil, the listeners use plaintext.
	TLS *pki.TLS
	// AcceptsPlaintext makes the listeners with TLS also serve clients that use no TLS and present a token.
	AcceptsPlaintext bool
	// Callers assigns roles to tokens, and to certificates that name no role. It may be nil.
	// Without Callers and TLS, every client that can reach the listener may do everything.
	Callers *access.Callers
	// Lenient makes the server count and log the requests that a caller's role forbids, instead of
	// refusing them. Methods that are reserved for nodes and regions stay protected.
	Lenient bool
	// FleetSecrets and MonitorSecrets return the shared secrets of the Fleet and Monitor services.
	// A caller must present one of them. If a function is nil or returns no secrets, its service
	// accepts callers on this machine and callers that have a role.
	FleetSecrets, MonitorSecrets func() []string
	// TrustsRemoteCallers makes a service without secrets accept callers on other machines too.
	TrustsRemoteCallers bool

	// Limits bounds the connections, streams and waiting calls of clients.
	Limits Limits
	// MaxQueueDelay is admission.Config.MaxDelay. Zero selects the default.
	MaxQueueDelay time.Duration
	// IsReady reports whether the node should be sent traffic. It is called for each call.
	IsReady func() bool
	// IsBacklogged reports whether the calls of a priority pile up on their way to the leader.
	IsBacklogged func(admission.Priority) bool

	// Denied is called, for the audit log, with each call that is refused because of its caller's role.
	Denied func(ctx context.Context, method, why string)
	// Refused is called, for metrics, with each request that the caller's role forbids. enforced is
	// false if Lenient let the request through. Refused may be nil.
	Refused func(method string, enforced bool)
	// Queued is called, for metrics, with each call that had to wait for admission. It may be nil.
	Queued func(p admission.Priority, waited time.Duration)
	// Observe is called after every unary request and every item of a batch, for metrics. It may
	// be nil.
	Observe func(method string, code codes.Code, took time.Duration)
	// Traces starts the spans of calls over HTTP. It may be nil.
	Traces *tracing.Tracer
}

// EdgeConfig configures the Guard of an edge process. Its fields are like those of Config, and only TLS and Callers may be nil.
type EdgeConfig struct {
	Log *slog.Logger
	// TLS must have no certificate authority, so that it identifies no client. All of Callers must have the role client.
	TLS     *pki.TLS
	Callers *access.Callers
	Limits  Limits
	// IsStopping reports whether the process has begun to shut down.
	IsReady, IsStopping func() bool
}

// A Guard authorizes and admits the calls of all front ends of one node or edge process. It is safe for concurrent use.
type Guard struct {
	cfg Config
	// node and catalog are nil in an edge process.
	node       *transport.Node
	catalog    *catalog.Catalog
	handshakes *handshake.Recorder
	bounds     *capacity.Monitor
	isStopping func() bool
	// strangers bounds the connections whose clients have not authenticated yet, and accounts bounds the others.
	strangers              *preauth.Limiter
	accounts               *connectionPool
	gate                   *admission.Gate
	pools                  Pools
	fleetGate, monitorGate secretGate
	refusals               *refusals
	connections            connectionSet
}

// New returns the guard of a node.
func New(cfg Config) *Guard {
	node := cfg.Node
	return newGuard(cfg, node.Bounds(), node.Handshakes(), node.IsStopping, admission.Config{
		Progress: node.AppliedIndex, CommitDelay: node.CommitDelay,
		Backlogged: func(p admission.Priority) bool { return node.Backlogged(p == admission.High) || cfg.IsBacklogged(p) },
	})
}

// NewForEdge returns the guard of an edge process. It refuses every method that the role client may not call, even if it
// authenticates nobody. It serves neither Fleet nor the calls that nodes and regions forward.
func NewForEdge(cfg EdgeConfig) *Guard {
	common := Config{
		Log: cfg.Log, TLS: cfg.TLS, Callers: cfg.Callers, Limits: cfg.Limits, IsReady: cfg.IsReady,
		Denied: func(context.Context, string, string) {}, // An edge has no audit log.
	}
	// A call leaves the gate before it waits for the cluster, so only the processors delay calls at an edge, and they always
	// make progress.
	return newGuard(common, capacity.NewMonitor(cfg.Log), handshake.NewRecorder(cfg.Log), cfg.IsStopping, admission.Config{
		Progress: func() uint64 { return uint64(time.Now().UnixNano()) }, CommitDelay: func() time.Duration { return 0 },
		Backlogged: func(admission.Priority) bool { return false },
	})
}

// newGuard returns a guard. gate has the fields that describe the process's progress.
func newGuard(cfg Config, bounds *capacity.Monitor, handshakes *handshake.Recorder, isStopping func() bool, gate admission.Config) *Guard {
	if cfg.Refused == nil {
		cfg.Refused = func(string, bool) {}
	}
	if cfg.Queued == nil {
		cfg.Queued = func(admission.Priority, time.Duration) {}
	}
	g := &Guard{
		cfg: cfg, node: cfg.Node, catalog: cfg.Catalog, handshakes: handshakes, bounds: bounds, isStopping: isStopping,
		pools: newPools(bounds, cfg.Limits),
		// The connections of strangers take at most a quarter of the processors, or half of one.
		strangers: preauth.NewLimiter(preauth.Config{
			Slots: cmp.Or(cfg.Limits.StrangerSlots, DefaultLimits().StrangerSlots), Processors: max(1, runtime.GOMAXPROCS(0)/2),
			OpenFiles: cfg.Limits.OpenFiles, Recorder: handshakes,
		}),
		fleetGate:   secretGate{"fleet", reason.FleetSecretHeader, secretsOf(cfg.FleetSecrets), cfg.TrustsRemoteCallers},
		monitorGate: secretGate{"monitor", reason.MonitorSecretHeader, secretsOf(cfg.MonitorSecrets), cfg.TrustsRemoteCallers},
		refusals:    newRefusals(cfg.Refused, cfg.Log),
	}
	g.accounts = newConnectionPool(g.pools.connections, !g.IsAuthDisabled())
	gate.MaxDelay, gate.Bytes = cmp.Or(cfg.MaxQueueDelay, admission.DefaultMaxDelay), g.pools.requestBytes
	gate.Observe, gate.Log = cfg.Queued, cfg.Log
	g.gate = admission.NewGate(gate)
	return g
}

// Handshakes returns the record of the connections that have failed before their first request.
func (g *Guard) Handshakes() *handshake.Recorder { return g.handshakes }

// Gate returns the node's admission gate.
func (g *Guard) Gate() *admission.Gate { return g.gate }

// Pools returns the pools that bound the calls that wait or scan.
func (g *Guard) Pools() *Pools { return &g.pools }

// IsLenient returns Config.Lenient.
func (g *Guard) IsLenient() bool { return g.cfg.Lenient }

// IsAuthDisabled reports whether the node has neither TLS nor tokens. Every client that can reach
// such a node may do everything.
func (g *Guard) IsAuthDisabled() bool { return g.cfg.TLS == nil && g.cfg.Callers == nil }

// ServesAnonymous reports whether the node serves clients that have neither a certificate nor a token.
func (g *Guard) ServesAnonymous() bool {
	return g.cfg.TLS == nil && (g.cfg.Callers == nil || g.cfg.Lenient)
}

// ObserveCall reports a finished call to Config.Observe, if that is set.
func (g *Guard) ObserveCall(method string, code codes.Code, took time.Duration) {
	if g.cfg.Observe != nil {
		g.cfg.Observe(method, code, took)
	}
}
