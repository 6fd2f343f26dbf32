// Package quota implements Envoy's rate limit quota service (RLQS). With RLQS, an Envoy decides
// requests locally, from token buckets that a node assigns, and sends a usage report every five
// seconds.
//
// Each assignment is a token bucket that never refills. Its tokens are credits that the node leased
// from the ledger before it sent the assignment, and the assignment expires before the lease does.
// This provides guarantee G7 of docs/guarantees.md, and account.go has the accounting on which G7
// depends. The forecast in plan.go decides when to assign tokens and how many, and cannot cause the
// limit to be exceeded.
//
// This package is not a stable API.
package quota

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/capacity"
	"github.com/tkcoord/tkcoord/internal/edgehook"
	"github.com/tkcoord/tkcoord/internal/policy"
	"github.com/tkcoord/tkcoord/internal/private"
)

// Config configures a Service. Start from DefaultConfig.
type Config struct {
	// Exchange sends the service's lease requests to the cluster.
	Exchange edgehook.ExchangeFunc
	// Edge configures the edge through which the service leases credits. Set EdgeID, Logger and
	// Monotonic. New replaces Edge.MaxKeys by Limits.Buckets.
	Edge   edge.Config
	Limits Limits
	// Bounds gets the service's pools. If it is nil, they are not reported.
	Bounds *capacity.Monitor
	// DeliveryDelay is the longest time that an assignment is assumed to need to take effect at an
	// Envoy, in [0, MaxDeliveryDelay]. Tokens that take longer can be spent after their window has
	// ended. Envoys have no tokens for about DeliveryDelay at the end of each window.
	DeliveryDelay time.Duration
	// Reported is called with the numbers of allowed and denied requests in an Envoy's usage report
	// for a bucket. It may be nil.
	Reported func(p *policy.Policy, key string, allowed, denied int64)
	// Shadowed is called with a number of reported requests that only shadow mode has allowed. It may be nil.
	Shadowed func(p *policy.Policy, key string, n int64)
}

// Limits bounds the memory of a Service. Each bound is divided among the callers, of which one alone
// can take 80 %; see package bound. A field that is 0 selects its default.
type Limits struct {
	// Streams bounds the open streams.
	Streams int
	// Buckets bounds the buckets of all streams. Further buckets get no assignments.
	Buckets int
	// ReportBytes bounds the estimated memory of the usage reports that have not been handled yet. A
	// stream ends if its report does not fit.
	ReportBytes int
}

// MaxDeliveryDelay is the largest valid Config.DeliveryDelay.
const MaxDeliveryDelay = 500 * time.Millisecond

// DefaultConfig returns the default configuration. The caller must still set Exchange, and the
// fields EdgeID, Logger and Monotonic of Edge.
func DefaultConfig() Config {
	return Config{
		Edge: edge.DefaultConfig(), DeliveryDelay: 20 * time.Millisecond,
		Limits: Limits{Streams: 20_000, Buckets: 1 << 18, ReportBytes: 256 << 20},
	}
}

// Counts holds the values of the RLQS metrics, which docs/reference/metrics.md describes.
type Counts struct {
	// Streams and Buckets are gauges.
	Streams, Buckets atomic.Int64
	// Assigned and Settled count credits.
	Assigned, Settled atomic.Int64
	// Allowed, Denied, Uncounted and Late count requests.
	Allowed, Denied, Uncounted, Late atomic.Int64
	// Unassigned counts the usage reports for buckets that get no assignment.
	Unassigned atomic.Int64
}

// A Service serves the RLQS streams of one node. It is safe for concurrent use.
type Service struct {
	Counts Counts

	cfg     Config
	catalog atomic.Pointer[catalog]
	// These pools enforce the fields of Config.Limits.
	streamPool, bucketPool, reportPool *capacity.Pool
	// draining is closed by Drain.
	draining  chan struct{}
	drainOnce sync.Once
	// unassignedLog throttles the warnings about buckets that get no tokens.
	unassignedLog rate.Sometimes

	// mu guards the fields below and the fields of every budget.
	mu sync.Mutex
	// delegator is nil until the first stream opens.
	delegator edgehook.Delegator
	budgets   map[budgetID]*budget
}

// A catalog is one immutable version of the cluster's policies. Its channel replaced is closed when
// a newer version takes effect.
type catalog struct {
	policies map[string]*policy.Policy
	replaced chan struct{}
}

// Serve returns these errors when the node ends or refuses a stream.
var (
	errDraining = errors.New("this node is shutting down")
	errNotReady = errors.New("this node is not ready")
)

// New returns a Service that has no policies yet. The caller must call Close when it is done.
func New(cfg Config) (*Service, error) {
	if cfg.DeliveryDelay < 0 || cfg.DeliveryDelay > MaxDeliveryDelay {
		return nil, fmt.Errorf("DeliveryDelay: got %v, want 0 to %v", cfg.DeliveryDelay, MaxDeliveryDelay)
	}
	l, d := cfg.Limits, DefaultConfig().Limits
	cfg.Limits = Limits{cmp.Or(l.Streams, d.Streams), cmp.Or(l.Buckets, d.Buckets), cmp.Or(l.ReportBytes, d.ReportBytes)}
	if cfg.Bounds == nil {
		cfg.Bounds = capacity.NewMonitor(slog.New(slog.DiscardHandler))
	}
	cfg.Edge = private.Edge.DivideKeys(private.Edge.WithExchange(cfg.Edge, cfg.Exchange))
	cfg.Edge.MaxKeys = cfg.Limits.Buckets
	s := &Service{
		cfg:           cfg,
		streamPool:    cfg.Bounds.NewPool("quota_streams", cfg.Limits.Streams),
		bucketPool:    cfg.Bounds.NewPool("quota_buckets", cfg.Limits.Buckets),
		reportPool:    cfg.Bounds.NewPool("quota_report_bytes", cfg.Limits.ReportBytes),
		draining:      make(chan struct{}),
		budgets:       map[budgetID]*budget{},
		unassignedLog: rate.Sometimes{Interval: time.Minute},
	}
	s.catalog.Store(&catalog{replaced: make(chan struct{})})
	return s, cfg.Edge.Validate()
}

// SetPolicies replaces the service's policies with all, which maps names to policies. The caller
// must not modify the map or the policies afterwards. If all is nil, every stream ends, so that the
// Envoys move to another node.
func (s *Service) SetPolicies(all map[string]*policy.Policy) {
	close(s.catalog.Swap(&catalog{policies: all, replaced: make(chan struct{})}).replaced)
}

// NoteKeyChange makes the streams replace the assignments of a key at once, so that a blocked key loses its
// tokens and a topped-up key gets new ones.
func (s *Service) NoteKeyChange(policy, key string) {
	s.mu.Lock()
	g := s.budgets[budgetID{policy, key}]
	s.mu.Unlock()
	if g == nil {
		return
	}
	g.changes.Add(1)
	// A new catalog makes each stream review its buckets. If SetPolicies is faster, it has the same effect.
	if old := s.catalog.Load(); s.catalog.CompareAndSwap(old, &catalog{policies: old.policies, replaced: make(chan struct{})}) {
		close(old.replaced)
	}
}

// Drain ends every stream, after assigning its Envoy enough tokens to last until it reconnects.
// Drain does not wait for the streams to end.
func (s *Service) Drain() { s.drainOnce.Do(func() { close(s.draining) }) }

// Close releases the service's edge. All calls to Serve must have returned.
func (s *Service) Close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.delegator != nil {
		s.delegator.Close()
	}
}

// openDelegator returns the delegator that all streams share, which the first call creates.
func (s *Service) openDelegator() (_ edgehook.Delegator, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.delegator == nil {
		s.delegator, err = private.Edge.NewDelegator(s.cfg.Edge)
	}
	return s.delegator, err
}

// An instant is a reading of the node's monotonic clock.
type instant = time.Duration

// distantPast and never are earlier and later than all clock readings. Subtracting a reading from
// them does not overflow.
const (
	distantPast instant = -1 << 62
	never       instant = 1 << 62
)

func (s *Service) now() instant { return instant(s.cfg.Edge.Monotonic()) }
