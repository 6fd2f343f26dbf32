// Package tier decides the checks of busy keys at a node, without a Raft log entry for each check. It
// serves twoTier policies in the mode leased, federated policies, and the rules of Envoy's rate limit
// service, under every strategy but the leaky bucket.
//
// The node acts as an edge of its own cluster, and follows the rules of package edge: a check for which
// it holds no credits goes through the log, a lease is earned unless the policy prescribes a batch, and
// the cluster can recall the credits. The credits expire with their window, regardless of windowCoupled,
// or are pending units if the strategy has no fixed windows. The limit is never exceeded.
//
// This package is not a stable API.
package tier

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
	"github.com/tkcoord/tkcoord/internal/edgehook"
	"github.com/tkcoord/tkcoord/internal/private"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/strategy"
)

// A Part is the cost of a request under one of several policies.
type Part = policy.Part

// Config configures a Tier. Start from DefaultConfig.
type Config struct {
	// Stack makes a strict check: it decides the parts in one command of the Raft log, and charges all of
	// them or none.
	Stack func(ctx context.Context, parts []Part) (strategy.StackDecision, error)
	// Exchange sends the exchanges of the node's edge to the cluster.
	Exchange edgehook.ExchangeFunc
	// WatchRecalls passes the recalls for an edge, and the notices of changed keys, to deliver,
	// until ctx ends.
	WatchRecalls func(ctx context.Context, edgeID string, deliver func(*tkcoordv1.WatchResponse))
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
	edgeConfig := private.Edge.WithExchange(c.Edge, c.Exchange)
	if err := edgeConfig.Validate(); err != nil {
		errs = append(errs, fmt.Errorf("Edge: %w", err))
	}
	if c.Stack == nil || c.Exchange == nil || c.WatchRecalls == nil || c.Clock == nil {
		errs = append(errs, errors.New("Stack, Exchange, WatchRecalls and Clock: all must be set"))
	}
	return errors.Join(errs...)
}

// A Tier holds the credits of one node and decides checks from them. It is safe for concurrent use.
type Tier struct {
	cfg Config
	// ctx ends when the Tier is closed.
	ctx      context.Context
	stop     context.CancelFunc
	watching sync.WaitGroup

	// edge is nil until the first check that may use leased credits.
	edge atomic.Pointer[edge.Edge]
	// edgeMu serializes opening the edge with closing the Tier.
	edgeMu   sync.Mutex
	limiters policyCache[*edge.Limiter]
}

// New returns a Tier that holds no credits. It sends no requests before the first check. The caller
// must call Close when it is done.
func New(cfg Config) (*Tier, error) {
	if err := cfg.Validate(); err != nil {
		return nil, fmt.Errorf("tier: %w", err)
	}
	t := &Tier{cfg: cfg}
	t.ctx, t.stop = context.WithCancel(context.Background())
	return t, nil
}

// Check is like CheckAll for a request with one part.
func (t *Tier) Check(ctx context.Context, p *policy.Policy, key string, cost int64) (strategy.Decision, error) {
	if p.LeasedByNodes() && cost >= 1 {
		if l, err := t.limiters.get(p, t.newLimiter); err == nil {
			if d, ok := private.Edge.Spend(edge.Part{Limiter: l, Key: key, Cost: cost}); ok {
				return fromEdge(p, &d), nil
			}
		}
	}
	v, err := t.CheckAll(ctx, []Part{{Policy: p, Key: key, Cost: cost}})
	if err != nil {
		return strategy.Decision{}, err
	}
	return v.Decision(), nil
}

// CheckAll decides one request under 1 to edge.MaxParts policies, each with a cost in [1,
// strategy.MaxCost], and charges all of them or none. It uses the node's credits if they cover all parts.
// Otherwise all parts go through the log.
//
// An error means that no decision was made. The caller must never modify a policy, and must pass a
// different pointer when the policy changes.
func (t *Tier) CheckAll(ctx context.Context, parts []Part) (strategy.StackDecision, error) {
	if len(parts) < 1 || len(parts) > edge.MaxParts {
		return strategy.StackDecision{}, fmt.Errorf("parts: got %d, want 1 to %d", len(parts), edge.MaxParts)
	}
	for _, p := range parts {
		if p.Cost < 1 || p.Cost > strategy.MaxCost {
			return strategy.StackDecision{}, fmt.Errorf("cost: got %d, want 1 to %d", p.Cost, int64(strategy.MaxCost))
		}
	}
	leased := t.edgeParts(make([]edge.Part, 0, len(parts)), parts)
	if leased != nil {
		if admissions := private.Edge.SpendAll(leased); admissions != nil {
			all := make([]strategy.Decision, len(parts))
			for i := range all {
				all[i] = fromEdge(parts[i].Policy, &admissions[i])
			}
			return strategy.Combine(strategy.All, all), nil
		}
		if groups := groupForShadow(parts); len(groups) > 1 {
			return t.checkGroups(ctx, parts, groups)
		}
	}
	v, err := t.cfg.Stack(ctx, parts)
	switch {
	case err != nil && ctx.Err() == nil && !errors.Is(err, admission.ErrOverloaded) && slices.ContainsFunc(parts, failsClosed):
		return t.denyUndecided(parts), nil
	case err == nil && leased != nil && !slices.ContainsFunc(v.Parts, wouldDeny):
		t.recordAdmission(parts, leased, v.Parts)
	}
	return v, err
}

func wouldDeny(d strategy.Decision) bool { return d.WouldDeny() }

func failsClosed(p Part) bool { return p.FailsClosed() }

// undecidedRetryAfter is how long a client should wait after a denial that nobody has decided, in ms.
const undecidedRetryAfter = 1000

// denyUndecided returns the decision for a request with a federated part while the cluster that owns the
// budget is unreachable. The ThrottleKit contract specifies a denial until the end of the window for this
// case, and not an error.
func (t *Tier) denyUndecided(parts []Part) strategy.StackDecision {
	now, all := t.cfg.Clock(), make([]strategy.Decision, len(parts))
	for i, p := range parts {
		all[i].Allowed = true
		if p.FailsClosed() {
			end := p.Policy.Cadence.At(now).End
			all[i] = strategy.Decision{
				Reason: strategy.ReasonUnavailable, Limit: int64(p.Policy.Limit), ResetAt: int64(end), RetryAfter: max(1, int64(end-now)),
			}
			all[i].CorrectRetryAfter(undecidedRetryAfter)
		}
	}
	return strategy.Combine(strategy.All, all)
}

// Preview returns the decision with which the node's credits would admit p, and charges nothing. ok is
// false if they do not cover p.
func (t *Tier) Preview(p Part) (d strategy.Decision, ok bool) {
	if e := t.edge.Load(); e != nil && p.UsesLeasedCredits() {
		if d, ok := private.Edge.Preview(edge.Part{Limiter: e.Limiter(p.Policy.Name), Key: p.Key, Cost: p.Cost}); ok {
			return fromEdge(p.Policy, &d), true
		}
	}
	return strategy.Decision{}, false
}

// Refresh makes the node's edge exchange with the cluster now, so that it learns of changed
// policies before it next needs credits.
func (t *Tier) Refresh() {
	if e := t.edge.Load(); e != nil {
		private.Edge.Refresh(e)
	}
}

// Close returns the node's leased credits to the cluster and stops the Tier's goroutines. It takes
// at most the edge's CloseTimeout. Later checks go through the Raft log.
func (t *Tier) Close() error {
	if e := t.shutDown(); e != nil {
		return e.Close()
	}
	return nil
}

// Abandon is like Close but returns no credits, as if the node had crashed.
func (t *Tier) Abandon() {
	if e := t.shutDown(); e != nil {
		e.Abandon()
	}
}

// shutDown stops watching for recalls, and returns the node's edge or nil.
func (t *Tier) shutDown() *edge.Edge {
	t.edgeMu.Lock()
	t.stop()
	t.edgeMu.Unlock()
	t.watching.Wait()
	return t.edge.Load()
}
