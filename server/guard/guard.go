package guard

import (
	"cmp"
	"context"
	"log/slog"
	"runtime"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/security/access"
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
	// Observe is called after every unary request and every item of Edge.Decide, for metrics. It may
	// be nil.
	Observe func(method string, code codes.Code, took time.Duration)
	// Traces starts the spans of calls over HTTP. It may be nil.
	Traces *tracing.Tracer
}

// A Guard authorizes and admits the calls of all front ends of one node. It is safe for concurrent use.
type Guard struct {
	cfg     Config
	node    *transport.Node
	catalog *catalog.Catalog
	// strangers bounds the connections whose clients have not authenticated yet.
	strangers              *preauth.Limiter
	gate                   *admission.Gate
	pools                  Pools
	fleetGate, monitorGate secretGate
	refusals               *refusals
	connections            connectionSet
}

// New returns the guard of a node.
func New(cfg Config) *Guard {
	if cfg.Refused == nil {
		cfg.Refused = func(string, bool) {}
	}
	if cfg.Queued == nil {
		cfg.Queued = func(admission.Priority, time.Duration) {}
	}
	node := cfg.Node
	g := &Guard{
		cfg: cfg, node: node, catalog: cfg.Catalog, pools: newPools(node.Bounds(), cfg.Limits),
		// The connections of strangers take at most a quarter of the processors, or half of one.
		strangers:   preauth.NewLimiter(preauth.ClientSlots, max(1, runtime.GOMAXPROCS(0)/2), node.Handshakes()),
		fleetGate:   secretGate{"fleet", reason.FleetSecretHeader, secretsOf(cfg.FleetSecrets), cfg.TrustsRemoteCallers},
		monitorGate: secretGate{"monitor", reason.MonitorSecretHeader, secretsOf(cfg.MonitorSecrets), cfg.TrustsRemoteCallers},
		refusals:    &refusals{observe: cfg.Refused, log: cfg.Log, all: make(map[refusedCaller]*tkcoordv1.Refusal)},
	}
	g.gate = admission.NewGate(admission.Config{
		MaxDelay:    cmp.Or(cfg.MaxQueueDelay, admission.DefaultMaxDelay),
		Bytes:       g.pools.requestBytes,
		Progress:    node.AppliedIndex,
		CommitDelay: node.CommitDelay,
		Backlogged:  func(p admission.Priority) bool { return node.Backlogged(p == admission.High) || cfg.IsBacklogged(p) },
		Observe:     cfg.Queued,
		Log:         cfg.Log,
	})
	return g
}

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
