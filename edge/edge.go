package edge

import (
	"context"
	crand "crypto/rand"
	"encoding/binary"
	"fmt"
	"hash/maphash"
	"log/slog"
	"math/rand/v2"
	"sync"
	"sync/atomic"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/mutant"
)

// An Edge holds the credits of this process. Safe for concurrent use.
type Edge struct {
	origin         clock.Nanos // what Config.Monotonic shows more than now
	onAdmit        func(policy, key string, n int64, window escrow.Window, at clock.Nanos)
	cfg            Config
	log            *slog.Logger
	seed           maphash.Seed
	queue          queue
	reports        reportQueue
	grid           clockGrid
	unreachable    atomic.Bool           // the coordinator has been silent for longer than Patience
	unreachableErr atomic.Pointer[error] // the error for callers while it is away
	stopErr        atomic.Pointer[error] // why the edge asks for nothing any more
	tickets        openTickets           // of callers that wait for permits or hold them
	needsKeepAlive atomic.Bool           // in some limiter idle keys keep their credits
	replacedUntil  atomic.Int64          // reading until which another process has this edge's name; 0 if none has

	// exchange makes one exchange with the coordinator. nodes is nil if
	// Config.exchange is set.
	exchange exchangeFunc
	nodes    *nodePool

	// randN returns a random number below this one, from 0 on.
	randN func(int64) int64
	// randomBits is the source of incarnations.
	randomBits func() uint64
	// deterministic makes the edge visit its keys in sorted order, for simulations. See newSteps.
	deterministic bool

	cancel            context.CancelFunc
	goroutines        sync.WaitGroup // the goroutines of this edge
	firstAttemptOnce  sync.Once      // closes greeted
	firstAttemptDone  chan struct{}  // closed after the first attempt
	halted            chan struct{}  // closed when stop is set, by Close
	unregisterMetrics func()         // unregisters them
	closeOnce         sync.Once
	closeErr          error

	// call asks a node what cannot be decided here. It is nil if Config.exchange is set.
	call callFunc

	// tablesMu guards limiters, the writing side of their tables, meters, guards, and keys.
	// It is taken after mu if both are.
	tablesMu      sync.Mutex
	limiters      map[string]*Limiter
	meters        map[string]*Meter
	guards        map[string]*Guard
	guardKeyCount int // keys of guards
	keyCount      int
	evicted       uint64
	tooManyKeys   uint64

	// mu guards what follows, the account of every key, and those methods of
	// leases that belong to one goroutine. Nothing waits while holding it.
	mu                  sync.Mutex
	pending             []*Key // queued, oldest first
	piggybackKeys       []*Key // go with the next exchange, see queue.go
	due                 dueHeap
	flush               flushPlan // of the next exchange
	parked              parkedKeys
	postponed           []*Key        // idle keys that keep their credits until the coordinator answers
	holder              escrow.Holder // how the cluster knows this edge
	finalReport         finalReport   // that is still to be told
	otherClusterID      string        // the newest other cluster that was met
	rates               clock.Rates   // the wider of the configured and the cluster's
	policyVersion       uint64        // version in the newest answer
	watchedVersion      uint64        // version that the watch told last
	forceExchange       bool          // make an exchange even if there is nothing to ask
	isDelegator         bool          // it is that of a delegator
	noTraffic           bool          // do not report traffic
	trafficKeys         []*Key        // keys with traffic that is not reported yet, oldest first
	trafficReportedAt   clock.Nanos   // when it was last told; 0 for never
	lastReplyAt         clock.Nanos   // when the newest exchange was answered
	closing             bool          // Close returns everything
	staleProbeAt        clock.Nanos
	consecutiveFailures int         // attempts in a row that were not answered
	failingSince        clock.Nanos // when the first of them was sent
	rtt                 clock.Nanos // of exchanges, smoothed

	// Counted for Stats, under mu.
	exchanges, leaseRequests, failures, sessionsEnded uint64
}

// Open starts an edge and waits for its first exchange, at most until ctx ends
// and for one AttemptTimeout. It does not fail if no coordinator answers: the
// edge tries again, and the fail policy decides meanwhile. It fails if cfg is
// not valid. Call Close at the end.
func Open(ctx context.Context, cfg Config) (*Edge, error) {
	if err := cfg.Validate(); err != nil {
		return nil, fmt.Errorf("open edge: %w", err)
	}
	e := newEdge(cfg)
	if e.exchange == nil {
		var err error
		e.nodes, err = newNodePool(cfg)
		if err != nil {
			return nil, fmt.Errorf("open edge: %w", err)
		}
		e.exchange, e.call = e.nodes.exchange, e.nodes.call
	}
	if err := e.instrument(cfg.Meter); err != nil {
		return nil, fmt.Errorf("open edge: %w", err)
	}
	e.start()
	select {
	case <-e.firstAttemptDone:
	case <-ctx.Done():
	}
	return e, nil
}

// newEdge returns an edge that does nothing yet.
func newEdge(cfg Config) *Edge {
	e := &Edge{
		origin: cfg.Monotonic() - 1, onAdmit: cfg.OnAdmit, cfg: cfg, log: cfg.Logger.With("edge", cfg.EdgeID),
		randN: rand.Int64N, seed: maphash.MakeSeed(), queue: queue{wake: make(chan struct{}, 1)},
		cancel: func() {}, firstAttemptDone: make(chan struct{}), halted: make(chan struct{}), unregisterMetrics: func() {},
		limiters: make(map[string]*Limiter), meters: make(map[string]*Meter), guards: make(map[string]*Guard),
		rates: cfg.Rates, forceExchange: true,
		holder: escrow.Holder{Owner: cfg.ClusterID}, randomBits: systemRandomBits,
	}
	e.holder.Incarnation = e.newIncarnation()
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
			e.goroutines.Go(func() { _ = e.nodes.files.Watch(ctx, nil) }) // it only ends with ctx
		}
	}
}

// newIncarnation draws the number of a holder, not 0.
func (e *Edge) newIncarnation() uint64 {
	if mutant.Active(mutant.SameHolder) {
		return 1
	}
	return max(1, e.randomBits())
}

// systemRandomBits reads the operating system's generator, so that clones of a machine differ.
func systemRandomBits() uint64 {
	var b [8]byte
	_, _ = crand.Read(b[:]) // never fails
	return binary.LittleEndian.Uint64(b[:])
}

// Limiter returns the limiter of a policy, the same one at each call. If the
// cluster does not have the policy, Check returns ErrUnknownPolicy.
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
		l.err = fmt.Errorf("policy %q would be one of more than %d: %w", policy, maxLimiters, ErrTooManyKeys)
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

// refresh starts an exchange soon, whose response shows whether policies have changed. Only an edge
// with Config.exchange needs that, because other edges watch their node.
func (e *Edge) refresh() {
	e.mu.Lock()
	e.forceExchange = !e.closing
	e.mu.Unlock()
	e.queue.signal()
}

// Err returns why the edge does not ask for credits: ErrClosed after Close,
// ErrReplaced for up to a minute, or nil if it does ask.
func (e *Edge) Err() error { return e.stopped() }

func (e *Edge) stopped() error {
	if err := e.stopErr.Load(); err != nil {
		return *err
	}
	if e.replacedUntil.Load() != 0 {
		return ErrReplaced
	}
	return nil
}

// now reads the monotonic clock. It counts from newEdge, and is above 0: a reading of 0 means none.
func (e *Edge) now() clock.Nanos { return e.cfg.Monotonic() - e.origin }
