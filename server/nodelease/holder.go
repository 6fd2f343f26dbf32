// Package nodelease lets a node admit the checks of busy keys without a Raft log entry for each check.
// It serves every strategy but the leaky bucket. decide.CreditUse says which requests may use it.
//
// The node acts as an edge of its own cluster, and follows the rules of package edge: a check for which
// it holds no credits goes through the log, a lease is earned unless the policy prescribes a batch, and
// the cluster can recall the credits. The credits expire with their window, or are pending units if the
// strategy has no fixed windows. The limit is never exceeded. An edge process uses the package in the same way; see
// [NewWithEdge].
//
// This package is not a stable API.
package nodelease

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/embedded"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// Config configures a Holder. Start from DefaultConfig.
type Config struct {
	// Exchange sends the exchanges of the node's edge to the cluster.
	Exchange embedded.ExchangeFunc
	// WatchNotices passes the recalls for an edge, and the notices of changed keys and policies, to
	// deliver, until ctx ends.
	WatchNotices func(ctx context.Context, edgeID string, deliver func(*tkcoordv1.WatchResponse))
	// Edge configures the edge through which the node leases credits from its cluster. Set EdgeID,
	// Logger and Monotonic.
	Edge edge.Config
	// Clock returns this node's estimate of the cluster clock.
	Clock func() clock.Millis
}

// DefaultConfig returns the default configuration. The caller must still set the functions, and the
// fields EdgeID, Logger and Monotonic of Edge.
func DefaultConfig() Config {
	e := edge.DefaultConfig()
	e.MaxKeys = 1 << 18
	return Config{Edge: e}
}

// Validate returns an error that lists every missing or invalid field, or nil.
func (c *Config) Validate() error {
	var errs []error
	edgeConfig := embedded.Edge.WithExchange(c.Edge, c.Exchange)
	if err := edgeConfig.Validate(); err != nil {
		errs = append(errs, fmt.Errorf("Edge: %w", err))
	}
	if c.Exchange == nil || c.WatchNotices == nil || c.Clock == nil {
		errs = append(errs, errors.New("Exchange, WatchNotices and Clock: all must be set"))
	}
	return errors.Join(errs...)
}

// A Holder holds the credits of one node and pays for checks from them. It implements decide.Credits,
// and is safe for concurrent use. Callers must never modify a policy, and must pass a different
// pointer when the policy changes.
type Holder struct {
	cfg Config
	// ctx ends when the Holder is closed.
	ctx      context.Context
	stop     context.CancelFunc
	watching sync.WaitGroup

	// edge is nil until the first admission that can earn a lease.
	edge atomic.Pointer[edge.Edge]
	// edgeMu serializes opening the edge with closing the Holder.
	edgeMu   sync.Mutex
	limiters policyCache[*edge.Limiter]
}

// New returns a Holder that holds no credits. It sends no requests before the first check. The caller
// must call Close when it is done.
func New(cfg Config) (*Holder, error) {
	if err := cfg.Validate(); err != nil {
		return nil, fmt.Errorf("nodelease: %w", err)
	}
	h := &Holder{cfg: cfg}
	h.ctx, h.stop = context.WithCancel(context.Background())
	return h, nil
}

// NewWithEdge returns a Holder that leases through e, which has connections of its own and must divide its keys. now estimates the
// cluster clock. Close and Abandon also apply to e.
func NewWithEdge(e *edge.Edge, now func() clock.Millis) *Holder {
	h := &Holder{cfg: Config{Clock: now}}
	h.ctx, h.stop = context.WithCancel(context.Background())
	h.edge.Store(e)
	return h
}

// Spend pays for 1 to edge.MaxParts parts from the node's credits, and returns their decisions. It
// pays for none and returns nil if the credits do not cover all of them.
func (h *Holder) Spend(parts []policy.Part) []strategy.Decision {
	for _, p := range parts {
		if !h.hasLimiter(p) {
			return nil
		}
	}
	leased := h.edgeParts(make([]edge.Part, 0, 4), parts)
	if len(leased) == 1 {
		if d, ok := embedded.Edge.Spend(leased[0]); ok {
			return []strategy.Decision{fromEdge(&d)}
		}
		return nil
	}
	if leased == nil {
		return nil
	}
	var decisions []strategy.Decision
	for _, d := range embedded.Edge.SpendAll(slices.Clone(leased)) { // The argument escapes, and leased should not.
		decisions = append(decisions, fromEdge(&d))
	}
	return decisions
}

// Preview returns the decision with which the node's credits would admit p, and charges nothing. ok is
// false if they do not cover p.
func (h *Holder) Preview(p policy.Part) (d strategy.Decision, ok bool) {
	if e := h.edge.Load(); e != nil {
		if d, ok := embedded.Edge.Preview(edge.Part{Limiter: e.Limiter(p.Policy.Name), Key: p.Key, Cost: p.Cost}); ok {
			return fromEdge(&d), true
		}
	}
	return strategy.Decision{}, false
}

// Close returns the node's leased credits to the cluster and stops the Holder's goroutines. It takes
// at most the edge's CloseTimeout. Later checks go through the Raft log.
func (h *Holder) Close() error {
	if e := h.shutDown(); e != nil {
		return e.Close()
	}
	return nil
}

// Abandon is like Close but returns no credits, as if the node had crashed.
func (h *Holder) Abandon() {
	if e := h.shutDown(); e != nil {
		e.Abandon()
	}
}

// shutDown stops watching for recalls, and returns the node's edge or nil.
func (h *Holder) shutDown() *edge.Edge {
	h.edgeMu.Lock()
	h.stop()
	h.edgeMu.Unlock()
	h.watching.Wait()
	return h.edge.Load()
}
