// Package tier decides checks at a node, for policies of the kind twoTier in
// the modes leased and cached-deny, and for federated ones. The node holds
// credits, so a check needs a log entry only when it needs more of them.
//
// For a policy that counts on a ledger the node is an edge of its own cluster,
// see package edge. Credits end with their window, whatever windowCoupled says,
// and no more than the limit is ever admitted. The other strategies (gcra,
// tokenBucket, the sliding windows) have no window to which credits could
// belong. For them the node takes a batch with one strict check and then spends
// it, as in the ThrottleKit contract.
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

// An Authority lets the log decide one check. It returns the decision and its
// time on the cluster clock.
type Authority func(ctx context.Context, policy, key string, cost int64) (strategy.Decision, clock.Millis, error)

// Config is what a Tier needs. Start from DefaultConfig.
type Config struct {
	// Authority decides what this node cannot decide, and gives it batches of
	// credits.
	Authority Authority
	// Stack does the same for requests with several parts.
	Stack StackAuthority
	// Exchange carries the exchanges of the node's edge to the cluster.
	Exchange edgehook.ExchangeFunc
	// Edge describes the node as an edge of its cluster. Set EdgeID,
	// Logger and Monotonic. Fail must be FailClosed: callers of Check decide what
	// happens if nobody can decide.
	Edge edge.Config
	// Clock reads the cluster clock as this node knows it.
	Clock func() clock.Millis
	// MaxKeys bounds the keys that do not count on a ledger, of all policies
	// together, in [1, 1<<24]. Each takes about 300 bytes. When it is reached, a
	// new key replaces the one that was not used for longest, whose credits are
	// lost.
	MaxKeys int
	// BatchTimeout is how long Authority may take to give a batch.
	BatchTimeout time.Duration
}

// DefaultConfig returns a configuration that lacks Authority, Stack, Exchange, Clock and what the
// node knows of Edge.
func DefaultConfig() Config {
	e := edge.DefaultConfig()
	e.MaxKeys = 1 << 18
	return Config{Edge: e, MaxKeys: 1 << 18, BatchTimeout: 5 * time.Second}
}

// Validate reports everything that is out of range.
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
		errs = append(errs, errors.New("Edge: a node neither fails open nor runs in shadow mode"))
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

// A Tier holds the credits of one node. Safe for concurrent use.
type Tier struct {
	authority Authority
	now       func() clock.Nanos
	cfg       Config
	log       *slog.Logger
	seed      maphash.Seed

	ctx       context.Context // of batches under way; ends with Close
	stop      context.CancelFunc
	fetches   sync.WaitGroup
	closeOnce sync.Once

	edge   atomic.Pointer[edge.Edge] // nil until a ledger is needed
	edgeMu sync.Mutex                // one at a time opens or closes it
	closed bool                      // guarded by opening

	limiters      policyCache[*ledgerLimiter]
	batchPolicies policyCache[*batchPolicy]
	fallbacks     atomic.Uint64 // checks that the log decided since credits could not
	shards        []shard
	refills       chan struct{} // one token for each refill in the background
}

// maxRefills bounds the refills in the background. Beyond it a key tries again
// with its next check.
const maxRefills = 256

// New returns a tier that holds nothing. It asks for nothing before the first
// check. Call Close at the end.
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

// Check decides a request of a cost in [1, strategy.MaxCost] for a key. An
// error means that there is no decision. The policy that p points to must never
// be changed: pass another pointer for a changed policy.
func (t *Tier) Check(ctx context.Context, p *policy.Policy, key string, cost int64) (strategy.Decision, error) {
	if cost < 1 || cost > strategy.MaxCost {
		return strategy.Decision{}, fmt.Errorf("cost: got %d, want 1 to %d", cost, int64(strategy.MaxCost))
	}
	if p.DecidedByNodes() && !p.LeasedByNodes() {
		return t.checkCachingDenials(ctx, p, key, cost)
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

// errUndecided: this check cannot be decided from credits. The log can decide
// it.
var errUndecided = errors.New("not decided by credits")

// checkStrict lets the log decide.
func (t *Tier) checkStrict(ctx context.Context, p *policy.Policy, key string, cost int64) (strategy.Decision, error) {
	d, _, err := t.authority(ctx, p.Name, key, cost)
	return d, err
}

// Close gives credits of ledgers back and ends the goroutines of the tier. It
// takes at most the edge's CloseTimeout and BatchTimeout. The log decides later
// checks. A second call does nothing.
func (t *Tier) Close() (err error) {
	t.shutDown(func(e *edge.Edge) { err = e.Close() })
	return err
}

// Abandon is Close without giving anything back, as in a crash.
func (t *Tier) Abandon() { t.shutDown((*edge.Edge).Abandon) }

func (t *Tier) shutDown(closeEdge func(*edge.Edge)) {
	t.closeOnce.Do(func() {
		t.edgeMu.Lock()
		t.closed = true
		t.edgeMu.Unlock()
		if e := t.edge.Load(); e != nil {
			closeEdge(e)
		}
		for i := range t.shards { // NB: no debit begins after this, so that Wait sees all
			t.shards[i].close()
		}
		t.stop()
		t.fetches.Wait()
	})
}

// Stats are counters since New, and what the tier holds now.
type Stats struct {
	Edge      edge.Stats // zero before the first check that counts on a ledger
	Keys      int        // that do not count on a ledger
	Credits   int64      // held for them
	Evicted   uint64     // keys that made room for others
	Batches   uint64     // batches that the node got
	Refused   uint64     // batches that were denied
	Fallbacks uint64     // checks that the log decided since credits could not, for lack of room or time
}

// Stats counts over all keys.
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
