// Package quota serves Envoy's rate limit quota service (RLQS). An Envoy decides requests by itself, from
// token buckets that a node assigns, and reports every five seconds what it did.
//
// Each assignment is a bucket that never refills. Its tokens are credits that were drawn from the ledger before it
// was sent, and it expires before they do. That gives G7 of docs/guarantees.md; account.go has all that it rests
// on. When to assign and how much is a forecast, in plan.go, and has no effect on the limit.
package quota

import (
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/edgehook"
	"github.com/tkcoord/tkcoord/internal/private"
	"github.com/tkcoord/tkcoord/policy"
	"golang.org/x/time/rate"
)

// Config is what a Service needs. Start from DefaultConfig.
type Config struct {
	// Exchange carries the service's requests for credits to the cluster.
	Exchange edgehook.ExchangeFunc
	// Edge describes the edge through which credits are drawn. Set EdgeID, Logger and Monotonic. Its MaxKeys also
	// bounds the buckets of all streams, and half of it those of one: further ones get nothing.
	Edge edge.Config
	// DeliveryDelay is how long an assignment may take until it has effect at an Envoy, in [0, MaxDeliveryDelay]. Tokens that take longer
	// can be spent after their window. For about that long at the end of each window Envoys have none.
	DeliveryDelay time.Duration
	// Reported is told what an Envoy says it has decided. May be nil.
	Reported func(p *policy.Policy, key string, allowed, denied int64)
}

// MaxDeliveryDelay bounds Config.DeliveryDelay.
const MaxDeliveryDelay = 500 * time.Millisecond

// DefaultConfig returns a configuration that lacks Exchange and what the node knows of Edge.
func DefaultConfig() Config {
	e := edge.DefaultConfig()
	e.MaxKeys = 1 << 18
	return Config{Edge: e, DeliveryDelay: 20 * time.Millisecond}
}

// Counts are for metrics, see docs/metrics.md.
type Counts struct {
	Streams, Buckets                 atomic.Int64 // now
	Assigned, Settled                atomic.Int64 // credits
	Allowed, Denied, Uncounted, Late atomic.Int64 // requests
	Unassigned                       atomic.Int64 // reports about a bucket
}

// A Service serves the streams of one node. Safe for concurrent use.
type Service struct {
	Counts Counts

	cfg           Config
	catalog       atomic.Pointer[catalog]
	draining      chan struct{}
	drainOnce     sync.Once
	unassignedLog rate.Sometimes

	mu        sync.Mutex         // guards the rest, and what is in each budget
	delegator edgehook.Delegator // nil before the first stream
	budgets   map[budgetID]*budget
}

// A catalog is one version of the policies.
type catalog struct {
	policies map[string]*policy.Policy
	replaced chan struct{}
}

// Why a stream ends.
var (
	errDraining       = errors.New("this node is shutting down")
	errNotReady       = errors.New("this node is not ready")
	errTooManyStreams = fmt.Errorf("this node has %d streams, the maximum", maxStreams)
)

const maxStreams = 16_384

// New returns a service that knows no policies yet. Call Close at the end.
func New(cfg Config) (*Service, error) {
	if cfg.DeliveryDelay < 0 || cfg.DeliveryDelay > MaxDeliveryDelay {
		return nil, fmt.Errorf("handover: got %v, want 0 to %v", cfg.DeliveryDelay, MaxDeliveryDelay)
	}
	cfg.Edge = private.Edge.WithExchange(cfg.Edge, cfg.Exchange)
	s := &Service{
		cfg:           cfg,
		draining:      make(chan struct{}),
		budgets:       map[budgetID]*budget{},
		unassignedLog: rate.Sometimes{Interval: time.Minute},
	}
	s.catalog.Store(&catalog{replaced: make(chan struct{})})
	return s, cfg.Edge.Validate()
}

// SetPolicies puts policies into force, by name. They must not be changed afterwards. With nil all streams end, so that
// Envoys go to another node.
func (s *Service) SetPolicies(all map[string]*policy.Policy) {
	close(s.catalog.Swap(&catalog{policies: all, replaced: make(chan struct{})}).replaced)
}

// Drain ends all streams, each after its Envoy has got tokens for the time until it connects again. It does not wait.
func (s *Service) Drain() { s.drainOnce.Do(func() { close(s.draining) }) }

// Close ends the service. Each Serve must have returned.
func (s *Service) Close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.delegator != nil {
		s.delegator.Close()
	}
}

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

// The instants before and after all readings. Differences to them do not overflow.
const (
	distantPast instant = -1 << 62
	never       instant = 1 << 62
)

func (s *Service) now() instant { return instant(s.cfg.Edge.Monotonic()) }
