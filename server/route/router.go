package route

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/credentials/insecure"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/capacity"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/catalog"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
	"github.com/tkcoord/tkcoord/server/internal/tracing"
	"github.com/tkcoord/tkcoord/server/queue"
	"github.com/tkcoord/tkcoord/transport"
)

// Config configures a Router. All fields are required unless their comments say otherwise.
type Config struct {
	Node    *transport.Node
	Catalog *catalog.Catalog
	// Gate is the node's admission gate, whose state says whether the node is overloaded.
	Gate *admission.Gate
	// Waiters bounds the calls that are parked during recalls, and those that wait for their turns.
	Waiters *capacity.Pool
	// Parent is the link to this cluster's parent. It is nil in a root cluster.
	Parent Parent

	// TLS secures the connections to other nodes. If it is nil, they use plaintext, and the node presents its token
	// from Callers unless that is nil too.
	TLS     *pki.TLS
	Callers *access.Callers
	// Dial opens connections to other nodes. If it is nil, the router uses TCP.
	Dial func(ctx context.Context, hostport string) (net.Conn, error)

	// Lenient is true if no call is confined to the policies of its caller.
	Lenient bool
	// FailsOpen is true if the node admits checks during an outage. It must then probe the leader all the time.
	FailsOpen bool

	// Undecided is called, for metrics, with the number of keys in each check that the cluster could not decide.
	Undecided func(keys int)
	// KeyChanged is called at the leader, for metrics, with each call that has changed keys. action is set,
	// topup, revoke, reset or refund, and audited is true if the call has left an audit record.
	KeyChanged func(action string, audited bool)
	// Waited is queue.Config.Waited.
	Waited func(policy, outcome string, took time.Duration)
	// Traces is nil if tracing is off.
	Traces *tracing.Tracer
	Log    *slog.Logger
}

// A Router routes calls to the node that can execute them: this node if it is the leader, otherwise the leader, or in
// a region possibly the parent cluster. It implements decide.Cluster and decide.View, and is safe for concurrent use.
type Router struct {
	// These fields are those of Config.
	node               *transport.Node
	catalog            *catalog.Catalog
	gate               *admission.Gate
	waiters            *capacity.Pool
	parent             Parent
	lenient, failsOpen bool
	countUndecided     func(keys int)
	countKeyChange     func(action string, audited bool)
	traces             *tracing.Tracer
	log                *slog.Logger

	// forwarder has the connections to the other nodes, and relays the streams of calls on them.
	forwarder *Forwarder
	relays    *relays
	// observer is the argument of UseObserver.
	observer ExchangeObserver
	// floods has the keys that this node has recently seen denied.
	floods floodTable
	// queues has the requests that wait for their turns while this node is the leader.
	queues *queue.Table
	// draining ends when Drain is called.
	draining context.Context
	drain    context.CancelFunc

	// health is the latest result of DeriveHealth, or nil before the first one.
	health atomic.Pointer[health.Report]
	// leaderUnreachedSince is when the first of the probes began that have failed since, or nil.
	leaderUnreachedSince atomic.Pointer[time.Time]
	// callFailed is signaled by suspectLeader.
	callFailed chan struct{}
}

// New returns the router of a node. The caller must call UseObserver before the first call, and Close after the last.
func New(cfg Config) *Router {
	creds := insecure.NewCredentials()
	if cfg.TLS != nil {
		creds = cfg.TLS.Credentials()
	}
	f := NewForwarder(cfg.Node, creds, cfg.Dial)
	f.traces = cfg.Traces
	if cfg.TLS == nil && cfg.Callers != nil {
		f.token = nodeToken{cfg.Callers}
	}
	r := &Router{
		node: cfg.Node, catalog: cfg.Catalog, gate: cfg.Gate, waiters: cfg.Waiters, parent: cfg.Parent,
		lenient: cfg.Lenient, failsOpen: cfg.FailsOpen, countUndecided: cfg.Undecided, countKeyChange: cfg.KeyChanged,
		traces: cfg.Traces, log: cfg.Log,
		forwarder: f, relays: newRelays(f, cfg.Node.MaxGather()), callFailed: make(chan struct{}, 1),
	}
	r.draining, r.drain = context.WithCancel(context.Background())
	r.queues = queue.New(queue.Config{
		Replica: cfg.Node.Replica(), Catalog: cfg.Catalog, Now: cfg.Node.ClusterTime, Waiters: cfg.Waiters,
		Propose: r.proposeTurns, Draining: r.draining.Done(), Waited: cfg.Waited,
	})
	return r
}

// An ExchangeObserver learns of the exchanges that this node has executed as the leader, for monitoring. Each exchange
// is therefore observed once in its cluster. The methods must not block.
type ExchangeObserver interface {
	ObserveExchange(*tkcoordv1.ExchangeRequest)
	ObserveRegionExchange(*tkcoordv1.RegionExchangeRequest)
}

// UseObserver sets the router's observer. It must not be called concurrently with any other method.
func (r *Router) UseObserver(o ExchangeObserver) { r.observer = o }

// Run keeps the router's knowledge of the node's health and of its leader up to date, and serves its queues, until ctx ends.
func (r *Router) Run(ctx context.Context) {
	var watching sync.WaitGroup
	watching.Go(func() { r.watchLeader(ctx, r.failsOpen) })
	watching.Go(func() { r.queues.Run(ctx) })
	r.watchHealth(ctx)
	watching.Wait()
}

// Drain ends the calls that wait for their turns, now and in the future, so that their clients continue at other nodes.
func (r *Router) Drain() { r.drain() }

// Close closes the connections to other nodes. Calls in flight fail with an unknown outcome.
func (r *Router) Close() error {
	r.relays.close()
	return r.forwarder.Close()
}

// Forwarder returns the connections to the other nodes of the cluster.
func (r *Router) Forwarder() *Forwarder { return r.forwarder }

// Peers returns the client through which this node calls other nodes. Pass it to transport.Node.Run.
func (r *Router) Peers() Peers { return Peers{r.forwarder} }

// IsBacklogged reports whether the calls of a priority pile up on their way to the leader.
func (r *Router) IsBacklogged(p admission.Priority) bool { return r.relays[p].IsBacklogged() }

// Query implements decide.Node.
func (r *Router) Query(read func(*fsm.Machine)) { r.node.Replica().Query(read) }

// MatchPattern implements decide.View.
func (r *Router) MatchPattern(p *fsm.Part) (err error) {
	r.Query(func(m *fsm.Machine) { err = m.MatchPattern(p.Policy, p.Key, p.WholeKey, &p.Requested) })
	return err
}

// FindBlock implements decide.View.
func (r *Router) FindBlock(p *fsm.Part, reservation *fsm.ReservationTerms) (block *strategy.Decision, err error) {
	now := r.Now()
	r.Query(func(m *fsm.Machine) { block, err = m.FindBlock(p, reservation, now) })
	return block, err
}

// Now implements decide.View.
func (r *Router) Now() clock.Millis { return r.node.ClusterTime() }

// KeyVersion implements decide.View.
func (r *Router) KeyVersion(policy, key string) uint64 {
	return r.node.Replica().KeyChanges().Version(policy, key)
}

// IsServing implements decide.View.
func (r *Router) IsServing() bool { return r.node.Serving() == nil }

// CheckClusterID returns an error if a request is addressed to another cluster than this node's. A
// node that does not know its cluster ID yet leaves the check to the leader.
func (r *Router) CheckClusterID(wanted string) error { return r.cluster().CheckID(wanted) }

// cluster returns what this node's replica knows about the cluster.
func (r *Router) cluster() wire.Cluster {
	n := r.node.Replica().Notice()
	return wire.Cluster{ID: n.ClusterID, Recovery: n.Recovery, PolicyVersion: n.PolicyVersion, Rates: n.Rates}
}

// CheckServing returns a status error unless this node serves requests, and belongs to the cluster with the ID that the
// client expects, which may be "".
func (r *Router) CheckServing(clusterID string) error {
	if err := r.node.Serving(); err != nil {
		return r.Status(fmt.Errorf("%w: %w", rpcerr.ErrNotServing, err))
	}
	return r.CheckClusterID(clusterID)
}

// Status converts err to a status error that names the leader if the client should retry there. It returns nil for nil.
func (r *Router) Status(err error) error { return rpcerr.Status(err, LeaderAddress(r.node), r.log) }

// LeaderOf returns the current leader as a message, or nil if no leader is known.
func LeaderOf(n *transport.Node) *tkcoordv1.Leader {
	l, ok := n.Leader()
	if !ok {
		return nil
	}
	return &tkcoordv1.Leader{NodeId: l.ID, Address: l.Address, Term: l.Term}
}

// LeaderAddress returns the gRPC address at which a client can find the leader, or "" if no leader is
// known. A lone voter returns "" too: its client has already reached the leader, and the advertised
// address may be wrong for that client, for example behind the port mapping of a container.
func LeaderAddress(n *transport.Node) string {
	if n.IsLoneVoter() {
		return ""
	}
	l, _ := n.Leader()
	return l.Address
}
