package edge

import (
	"cmp"
	"context"
	crand "crypto/rand"
	"encoding/binary"
	"fmt"
	"hash/maphash"
	"log/slog"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/nodeclient"
)

// An Edge is one process's client of a tkcoord cluster. It leases credits and concurrency shares
// from the cluster in the background, and admits requests from them. Create it with [Open]. It is
// safe for concurrent use.
type Edge struct {
	// origin is the offset of the edge's clock: Config.Monotonic() = now() + origin.
	origin clock.Nanos
	// onAdmit, if not nil, is called for each admission from leased credits. It is a copy of
	// Config.OnAdmit.
	onAdmit func(policy, key string, n int64, window escrow.Window, at clock.Nanos)
	// onDecision is a copy of Config.OnDecision, next to the other fields that the fast path reads.
	onDecision func(Event)
	cfg        Config
	log        *slog.Logger
	// hookPanicked is true once onDecision has panicked.
	hookPanicked atomic.Bool
	// seed is the hash seed of the key tables of all limiters.
	seed    maphash.Seed
	queue   queue
	reports reportQueue
	grid    clockGrid
	// keyChanges says when keys were last changed at the cluster.
	keyChanges keyChangeTimes
	// nodeClock tells whether the turn of a waiting request has ended, and lostTurns counts those that have.
	nodeClock nodeclient.NodeClock
	lostTurns nodeclient.LostTurns
	undoer    *undoer
	// unreachable becomes true when exchanges have been failing for Config.UnavailableAfter, and
	// false with the next successful exchange.
	unreachable atomic.Bool
	// inShadow is nil until the cluster has said which policies are in shadow mode.
	inShadow atomic.Pointer[shadowList]
	// unreachableErr is the error that callers get while unreachable is true.
	unreachableErr atomic.Pointer[error]
	// rejection is the error that concurrency limiters get while the cluster rejects the edge's
	// exchanges as a whole, and nil otherwise. It does not wrap ErrUnavailable.
	rejection atomic.Pointer[error]
	// stopErr is set when the edge shuts down, and is the error that callers get from then on.
	stopErr atomic.Pointer[error]
	// tickets has one ticket for each caller that waits for permits or holds them.
	tickets openTickets
	// needsKeepAlive is true once any limiter has been set to let idle keys keep their credits, and
	// is never reset. The edge then sends an exchange at least once per keepAliveInterval, so that
	// its session does not expire.
	needsKeepAlive atomic.Bool
	// replacedUntil is nonzero while another process has taken over this edge's EdgeID. It is the
	// time, on the edge's clock, at which this edge reclaims the ID.
	replacedUntil atomic.Int64

	// exchange sends one Exchange RPC to the cluster and validates the response. It uses the
	// connections in nodes, or Config.exchange if that is set, in which case nodes is nil.
	exchange exchangeFunc
	nodes    *nodePool

	// randN returns a random number in [0, n) for its argument n.
	randN func(int64) int64
	// randomBits is the source of random incarnation numbers.
	randomBits func() uint64
	// deterministic makes the edge visit its keys in sorted order, for simulations. See newSteps.
	deterministic bool

	// cancel stops the edge's background goroutines.
	cancel context.CancelFunc
	// goroutines tracks the edge's background goroutines, so that Close can wait for them.
	goroutines sync.WaitGroup
	// contact records whether any node has accepted the edge yet.
	contact firstContact
	// halted is closed when Close or Abandon sets stopErr.
	halted chan struct{}
	// unregisterMetrics removes the edge's callback from Config.Meter.
	unregisterMetrics func()
	closeOnce         sync.Once
	closeErr          error

	// decider sends the checks that the edge cannot decide from leased credits to the
	// cluster. It is nil if Config.exchange is set.
	decider *decider

	// tablesMu guards the fields in this group, and writes to the key tables of
	// limiters and concurrency limiters. A goroutine that needs both mutexes locks mu first.
	tablesMu            sync.Mutex
	limiters            map[string]*Limiter
	meters              map[string]*Meter
	concurrencyLimiters map[string]*ConcurrencyLimiter
	// concurrencyKeyCount is the number of keys in all concurrency limiters together.
	concurrencyKeyCount int
	// keyCount is the number of keys in all limiters together. Config.MaxKeys bounds it.
	keyCount int
	// evicted counts the limiter keys that were evicted to make room for new ones. tooManyKeys
	// counts the requests for which a Limiter or ConcurrencyLimiter could not add a key because of
	// Config.MaxKeys.
	evicted     uint64
	tooManyKeys uint64

	// mu guards the remaining fields, the loopState of every key, and calls of the escrow.Lease
	// methods that are not safe for concurrent use. No goroutine blocks while it holds mu.
	mu sync.Mutex
	// pending has the keys that are queued for the next exchange, oldest first.
	pending []*Key
	// piggybackKeys has the keys that are getting low on credits. They join the next exchange that
	// is sent for other keys, but do not cause one.
	piggybackKeys []*Key
	// due orders keys by the time of their next review.
	due dueHeap
	// flush records how long the next exchange may be delayed to collect more keys.
	flush flushPlan
	// pinnedKeys is the number of keys that cannot be evicted, because they were granted credits.
	pinnedKeys int
	// postponed has the keys that have credits to return, but keep them until an exchange shows
	// that the cluster is reachable.
	postponed []*Key
	// holder is the identity under which the cluster knows this edge (cluster ID, generation,
	// incarnation and session), with the sequence number of the latest exchange.
	holder escrow.Holder
	// otherClusterID is the cluster ID in the latest response that came from a different cluster
	// than the edge's own. It keeps the edge from logging the same error repeatedly.
	otherClusterID string
	// rates bounds the error of clocks. It is the more conservative of Config.Rates and the rates
	// that the cluster sent.
	rates clock.Rates
	// policyVersion is the version of the cluster's policies in the latest exchange response.
	policyVersion uint64
	// watchedVersion is the version of the cluster's policies in the latest message of the Watch
	// stream.
	watchedVersion uint64
	// forceExchange makes the loop send an exchange even if no key needs one.
	forceExchange bool
	// noTraffic is true if the edge does not report its admission and denial counts to the cluster.
	noTraffic bool
	// trafficKeys has the keys with admissions or denials that have not been reported yet, oldest
	// first.
	trafficKeys []*Key
	// trafficReportedAt is when the cluster last acknowledged a traffic report, on the edge's
	// clock, or 0 if it never has.
	trafficReportedAt clock.Nanos
	// denialReportAt is when to report denials even without another reason for an exchange, on the
	// edge's clock, or 0 if there are none.
	denialReportAt clock.Nanos
	// lastReplyAt is when the latest successful exchange completed, on the edge's clock.
	lastReplyAt clock.Nanos
	// closing is true once Close or Abandon has stopped the leases. The edge then prefetches no
	// more credits.
	closing bool
	// staleProbeAt is the earliest time, on the edge's clock, at which probeStaleKeys runs again.
	staleProbeAt clock.Nanos
	// consecutiveFailures counts the exchanges that have failed since the last successful one. It
	// leaves out canceled exchanges, and errors that only make the edge start over as a new holder.
	consecutiveFailures int
	// failingSince is when the first of the consecutive failed exchanges was sent, on the edge's
	// clock.
	failingSince clock.Nanos
	// retryHint is how long the node has asked the edge to wait after the latest failed exchange.
	retryHint time.Duration
	// rtt is the moving average of the round-trip time of successful exchanges, without the time
	// for which the leader delayed them on purpose.
	rtt clock.Nanos

	// These fields count the successful exchanges, the lease requests in them, the failed
	// exchanges, and the sessions that the cluster ended. Stats reports them.
	exchanges, leaseRequests, failures, sessionsEnded uint64
}

// Open starts an edge. It waits for the first exchange with the cluster until ctx ends, but for at
// most Config.AttemptTimeout. The caller must call [Edge.Close] when it no longer needs the edge.
//
// Open returns an error if cfg is invalid, a file that cfg names cannot be loaded, or the metrics
// cannot be registered with Config.Meter. An unreachable cluster is not an error: the edge keeps
// retrying, and [Config.Fail] decides requests in the meantime. If no node has accepted the edge when
// Open returns, Open logs the cause, and [Edge.Err] returns it until a node does.
func Open(ctx context.Context, cfg Config) (*Edge, error) {
	cfg = cfg.withDefaults()
	if err := cfg.validate(); err != nil {
		return nil, fmt.Errorf("open edge: %w", err)
	}
	e := newEdge(cfg)
	if e.exchange == nil {
		var err error
		e.nodes, err = newNodePool(cfg)
		if err != nil {
			return nil, fmt.Errorf("open edge: %w", err)
		}
		e.exchange, e.decider = e.nodes.exchange, newDecider(e, e.nodes)
	}
	if err := e.instrument(cfg.Meter); err != nil {
		return nil, fmt.Errorf("open edge: %w", err)
	}
	e.start()
	e.awaitContact(ctx)
	return e, nil
}

// newEdge returns an edge whose goroutines have not been started.
func newEdge(cfg Config) *Edge {
	e := &Edge{
		origin: cfg.Monotonic() - 1, onAdmit: cfg.OnAdmit, onDecision: cfg.OnDecision, cfg: cfg, log: cfg.Logger.With("edge", cfg.EdgeID),
		randN: rand.Int64N, seed: maphash.MakeSeed(), queue: queue{wake: make(chan struct{}, 1)},
		cancel: func() {}, halted: make(chan struct{}), unregisterMetrics: func() {},
		limiters: make(map[string]*Limiter), meters: make(map[string]*Meter), concurrencyLimiters: make(map[string]*ConcurrencyLimiter),
		rates: cfg.Rates, forceExchange: true,
		holder: escrow.Holder{Owner: cfg.ClusterID}, randomBits: systemRandomBits,
	}
	e.holder.Incarnation = e.newIncarnation()
	e.undoer, e.lostTurns.Log = newUndoer(e), e.log
	e.contact.init()
	if cfg.exchange != nil {
		e.exchange, e.noTraffic = withValidation(cfg.exchange), true
	}
	return e
}

// start starts the goroutines of the edge.
func (e *Edge) start() {
	ctx, cancel := context.WithCancel(context.Background())
	e.cancel = cancel
	e.goroutines.Go(func() { e.run(ctx) })
	if e.nodes != nil {
		e.goroutines.Go(func() { e.watch(ctx) })
		if e.nodes.files != nil {
			// Watch returns only when ctx ends.
			e.goroutines.Go(func() { _ = e.nodes.files.Watch(ctx, nil) })
		}
	}
}

// newIncarnation returns a random nonzero number that distinguishes this holder from earlier
// holders with the same EdgeID.
func (e *Edge) newIncarnation() uint64 {
	return max(1, e.randomBits())
}

// systemRandomBits returns 64 bits from the operating system's random generator, so that clones of
// a virtual machine get different values.
func systemRandomBits() uint64 {
	var b [8]byte
	_, _ = crand.Read(b[:]) // never fails
	return binary.LittleEndian.Uint64(b[:])
}

// Limiter returns the limiter for the named policy. Repeated calls return the same limiter. Limiter
// does not contact the cluster: if the policy does not exist, [Limiter.Check] returns
// [ErrUnknownPolicy].
func (e *Edge) Limiter(policy string) *Limiter {
	e.tablesMu.Lock()
	defer e.tablesMu.Unlock()
	if l, ok := e.limiters[policy]; ok {
		return l
	}
	l := &Limiter{edge: e, policy: policy, keys: newTable(e.seed), err: checkPolicyName(policy)}
	switch {
	case l.err != nil:
		return l
	case len(e.limiters) >= maxLimiters:
		l.err = fmt.Errorf("policy %q would be one of more than %d: %w", policy, maxLimiters, ErrInvalid)
		return l
	}
	e.limiters[policy] = l
	return l
}

func checkPolicyName(policy string) error {
	if policy == "" || len(policy) > maxPolicyName || !printable(policy) {
		return fmt.Errorf("policy %q, want 1 to %d bytes without control characters: %w", abbreviate(policy), maxPolicyName, ErrInvalid)
	}
	return nil
}

// Err reports why the edge cannot use the cluster. It returns [ErrClosed] after Close or Abandon, and
// [ErrReplaced] for up to a minute while the edge waits to reclaim its EdgeID from another process.
//
// Until a node has accepted the edge for the first time, Err returns the cause of the latest failure,
// which is often a mistake in the configuration: an error that matches [ErrUnavailable] for a wrong
// address or certificate, or [ErrRefused] for a missing permission. Later outages do not make Err
// return an error, so it is suitable for a readiness check.
func (e *Edge) Err() error { return cmp.Or(e.stopped(), e.contact.err()) }

// stopped returns ErrClosed if the edge has shut down, ErrReplaced while it waits to reclaim its
// EdgeID, and nil otherwise.
func (e *Edge) stopped() error {
	if err := e.stopErr.Load(); err != nil {
		return *err
	}
	if e.replacedUntil.Load() != 0 {
		return ErrReplaced
	}
	return nil
}

// clusterID returns the ID of the cluster to which the edge belongs, or "" if it does not know it yet.
func (e *Edge) clusterID() string {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.holder.Owner
}

// now reads the edge's clock, which is Config.Monotonic counted from the creation of the edge. The
// result is always positive, so a time of 0 can mean "not set".
func (e *Edge) now() clock.Nanos { return e.cfg.Monotonic() - e.origin }
