// Package tier decides checks at a node without a Raft log entry for each check. It serves twoTier
// policies in the mode leased, and federated policies. The node holds credits, so a check needs a
// log entry only when the node needs more credits.
//
// For a policy that uses a ledger, the node acts as an edge of its own cluster; see package edge.
// The credits expire with their window, regardless of windowCoupled, and the limit is never
// exceeded. The other strategies (gcra, tokenBucket and the sliding windows) have no window to
// which credits could belong. For those, the node takes a batch of credits with one strict check
// and then spends the batch, as the ThrottleKit contract specifies.
//
// This package is not a stable API.
package tier

import (
	"context"
	"errors"
	"fmt"
	"hash/maphash"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/edgehook"
	"github.com/tkcoord/tkcoord/internal/private"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// An Authority makes a strict check, which is a check that goes through the Raft log. It returns
// the decision and the time of the decision on the cluster clock.
type Authority func(ctx context.Context, policy, key string, cost int64) (strategy.Decision, clock.Millis, error)

// Config configures a Tier. Start from DefaultConfig.
type Config struct {
	// Authority decides the checks that this node cannot decide from its credits. The node also
	// uses it to take batches of credits.
	Authority Authority
	// Stack is like Authority for requests with several parts.
	Stack StackAuthority
	// Exchange sends the exchanges of the node's edge to the cluster.
	Exchange edgehook.ExchangeFunc
	// Edge configures the edge through which the node leases credits from its cluster. Set EdgeID,
	// Logger and Monotonic. Fail must be FailClosed, because the callers of Check apply their own
	// fail policy when no decision can be made.
	Edge edge.Config
	// Clock returns this node's estimate of the cluster clock.
	Clock func() clock.Millis
	// MaxKeys bounds the total number of keys of all policies that do not use a ledger. It must be
	// in [1, 1<<24]. A key takes about 300 bytes. At the bound, a new key evicts the least recently
	// used key of the policy with the most keys, and that key's credits are lost.
	MaxKeys int
	// BatchTimeout is the timeout of an Authority call that takes a batch. It must be between 1 ms
	// and 1 minute.
	BatchTimeout time.Duration
}

// DefaultConfig returns the default configuration. The caller must still set Authority, Stack,
// Exchange, Clock and the fields EdgeID, Logger and Monotonic of Edge.
func DefaultConfig() Config {
	e := edge.DefaultConfig()
	e.MaxKeys = 1 << 18
	return Config{Edge: e, MaxKeys: 1 << 18, BatchTimeout: 5 * time.Second}
}

// Validate returns an error that lists every missing or invalid field, or nil.
func (c *Config) Validate() error {
	errs := []error{}
	edgeConfig := private.Edge.WithExchange(c.Edge, c.Exchange)
	if err := edgeConfig.Validate(); err != nil {
		errs = append(errs, fmt.Errorf("Edge: %w", err))
	}
	if c.Exchange == nil {
		errs = append(errs, errors.New("Exchange: missing"))
	}
	if c.Edge.Fail != edge.FailClosed || c.Edge.Shadow {
		errs = append(errs, errors.New("Edge: Fail must be FailClosed and Shadow must be false"))
	}
	if c.Authority == nil {
		errs = append(errs, errors.New("Authority: missing"))
	}
	if c.Stack == nil {
		errs = append(errs, errors.New("Stack: missing"))
	}
	if c.Clock == nil {
		errs = append(errs, errors.New("Clock: missing"))
	}
	if c.MaxKeys < 1 || c.MaxKeys > 1<<24 {
		errs = append(errs, fmt.Errorf("MaxKeys: %d is outside [1, %d]", c.MaxKeys, 1<<24))
	}
	if c.BatchTimeout < time.Millisecond || c.BatchTimeout > time.Minute {
		errs = append(errs, fmt.Errorf("BatchTimeout: %v is outside [%v, %v]", c.BatchTimeout, time.Millisecond, time.Minute))
	}
	return errors.Join(errs...)
}

// A Tier holds the credits of one node and decides checks from them. It is safe for concurrent use.
type Tier struct {
	authority Authority
	now       func() clock.Nanos
	cfg       Config
	log       *slog.Logger
	seed      maphash.Seed

	// ctx is the parent context of all fetches. Close and Abandon cancel it.
	ctx       context.Context
	stop      context.CancelFunc
	fetches   sync.WaitGroup
	closeOnce sync.Once

	// edge is nil until the first check under a policy that uses a ledger.
	edge atomic.Pointer[edge.Edge]
	// edgeMu serializes opening the edge with closing the Tier.
	edgeMu sync.Mutex
	// closed is guarded by edgeMu.
	closed bool

	limiters      policyCache[*ledgerLimiter]
	batchPolicies policyCache[*batchPolicy]
	// fallbacks counts the checks that went through the log because credits could not decide them.
	fallbacks atomic.Uint64
	shards    []shard
	// refills is a semaphore with one element for each background fetch.
	refills chan struct{}
}

// maxRefills bounds the number of concurrent background fetches. A key whose refill is skipped at
// the bound tries again on its next check.
const maxRefills = 256

// New returns a Tier that holds no credits. It sends no requests before the first check. The caller
// must call Close when it is done.
func New(cfg Config) (*Tier, error) {
	if err := cfg.Validate(); err != nil {
		return nil, fmt.Errorf("tier: %w", err)
	}
	t := &Tier{
		authority: cfg.Authority, now: cfg.Edge.Monotonic, cfg: cfg, log: cfg.Edge.Logger, seed: maphash.MakeSeed(),
		shards: newShards(cfg.MaxKeys), refills: make(chan struct{}, maxRefills),
	}
	t.ctx, t.stop = context.WithCancel(context.Background())
	return t, nil
}

// Check decides a request for key with a cost in [1, strategy.MaxCost]. An error means that no
// decision was made. The caller must never modify *p, and must pass a different pointer when the
// policy changes.
func (t *Tier) Check(ctx context.Context, p *policy.Policy, key string, cost int64) (strategy.Decision, error) {
	if cost < 1 || cost > strategy.MaxCost {
		return strategy.Decision{}, fmt.Errorf("cost: got %d, want 1 to %d", cost, int64(strategy.MaxCost))
	}
	if !p.LeasedByNodes() {
		return t.checkStrict(ctx, p, key, cost)
	}
	spend := t.checkFromBatch
	if p.UsesLedger() {
		spend = t.checkFromLease
	}
	d, err := spend(ctx, p, key, cost)
	if errors.Is(err, errUndecided) {
		t.fallbacks.Add(1)
		return t.checkStrict(ctx, p, key, cost)
	}
	return d, err
}

// errUndecided means that a check cannot be decided from the node's credits, and must go through
// the Raft log instead.
var errUndecided = errors.New("not decided by credits")

// checkStrict decides a check through the Raft log.
func (t *Tier) checkStrict(ctx context.Context, p *policy.Policy, key string, cost int64) (strategy.Decision, error) {
	d, _, err := t.authority(ctx, p.Name, key, cost)
	return d, err
}

// Close returns the node's leased credits to the cluster and stops the Tier's goroutines. It takes
// at most the edge's CloseTimeout plus BatchTimeout. Later checks go through the Raft log. A second
// call does nothing.
func (t *Tier) Close() (err error) {
	t.shutDown(func(e *edge.Edge) { err = e.Close() })
	return err
}

// Abandon is like Close but returns no credits, as if the node had crashed.
func (t *Tier) Abandon() { t.shutDown((*edge.Edge).Abandon) }

func (t *Tier) shutDown(closeEdge func(*edge.Edge)) {
	t.closeOnce.Do(func() {
		t.edgeMu.Lock()
		t.closed = true
		t.edgeMu.Unlock()
		if e := t.edge.Load(); e != nil {
			closeEdge(e)
		}
		for i := range t.shards {
			// NB: no fetch starts once the shards are closed, so Wait below covers all fetches.
			t.shards[i].close()
		}
		t.stop()
		t.fetches.Wait()
	})
}

// Stats holds counters since New, and the Tier's current holdings.
type Stats struct {
	// Edge is zero before the first check under a policy that uses a ledger.
	Edge edge.Stats
	// Keys is the current number of keys of policies that do not use a ledger.
	Keys int
	// Credits is the number of credits held for those keys.
	Credits int64
	// Evicted counts the keys that were evicted to make room for other keys.
	Evicted uint64
	// Batches counts the batches that were granted to the node.
	Batches uint64
	// Refused counts the batches that were denied.
	Refused uint64
	// Fallbacks counts the checks that went through the Raft log because credits could not decide
	// them, for example because the key table was full or a grant arrived too late.
	Fallbacks uint64
}

// Stats returns the Tier's statistics, summed over all keys.
func (t *Tier) Stats() Stats {
	s := Stats{Fallbacks: t.fallbacks.Load()}
	if e := t.edge.Load(); e != nil {
		s.Edge = e.Stats()
	}
	for i := range t.shards {
		t.shards[i].addStats(&s)
	}
	return s
}
