package tier

import (
	"context"
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/private"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// A ledgerLimiter is the limiter of the node's edge for one policy that uses a ledger.
type ledgerLimiter struct {
	*edge.Limiter
}

// checkFromLease decides a check from the credits that the node's edge has leased. It returns
// errUndecided if the edge cannot decide. The caller then makes a strict check, which charges the
// same ledger.
func (t *Tier) checkFromLease(ctx context.Context, p *policy.Policy, key string, cost int64) (strategy.Decision, error) {
	if cost > int64(p.Limit) { // No grant can exceed the limit.
		return strategy.Decision{}, errUndecided
	}
	l, err := t.limiters.get(p, t.newLedgerLimiter)
	if err != nil {
		return strategy.Decision{}, fmt.Errorf("%w: %w", errUndecided, err)
	}
	d, err := l.Check(ctx, key, cost)
	switch {
	case err == nil && (d.Allowed || d.Left == 0):
		return convertDecision(p, &d), nil
	case errors.Is(err, edge.ErrUnavailable) && p.Kind == policy.Federated:
		return t.unavailableDenial(p, &d), nil
	case err != nil && ctx.Err() != nil:
		return strategy.Decision{}, err
	}
	// The edge has too many keys or rejects this key, the ledger has reached one of its bounds, or
	// the credits arrived too close to the end of the window to be spent.
	return strategy.Decision{}, errUndecided
}

// convertDecision converts a decision of the edge to a decision of the ThrottleKit contract. As the
// contract specifies, Remaining of an allowed request is the number of credits that this node
// holds.
func convertDecision(p *policy.Policy, d *edge.Decision) strategy.Decision {
	r := strategy.Decision{Allowed: d.Allowed, Limit: int64(p.Limit), Remaining: d.Held, ResetAt: d.ResetAt.UnixMilli()}
	if d.Allowed {
		return r
	}
	if p.Kind != policy.Federated {
		r.Remaining = d.Left // Left is the ledger's remainder, normally 0 after a denial.
	}
	r.RetryAfter = max(1, ceilMillis(d.ResetAfter))
	return r
}

// unavailableDenial returns the decision for a federated policy while the cluster that owns the
// budget is unreachable. The ThrottleKit contract specifies a denial for this case, not an error.
func (t *Tier) unavailableDenial(p *policy.Policy, d *edge.Decision) strategy.Decision {
	now := t.cfg.Clock()
	end := p.Cadence.At(now).End
	return strategy.Decision{Limit: int64(p.Limit), Remaining: d.Held, ResetAt: int64(end), RetryAfter: max(1, int64(end-now))}
}

func ceilMillis(d time.Duration) int64 {
	return int64(math.Ceil(float64(d) / float64(time.Millisecond)))
}

// newLedgerLimiter returns the edge's limiter for p, configured with the policy's batch settings.
func (t *Tier) newLedgerLimiter(p *policy.Policy) (*ledgerLimiter, error) {
	e, err := t.openEdge()
	if err != nil {
		return nil, err
	}
	if !p.LeasedByNodes() {
		return &ledgerLimiter{e.Limiter(p.Name)}, nil // The edge sizes its leases by demand.
	}
	b := edge.Batch{
		Size: int64(p.Tier.Batch), LowWater: int64(min(p.Tier.LowWater, strategy.MaxCost)),
		ReturnIdle: time.Duration(p.Tier.ReturnIdleAfter) * time.Millisecond,
	}
	if p.Tier.Sizing != policy.FixedSizes {
		b.EOQ = edge.EOQ{OrderCost: p.Tier.OrderCost, StrandPenalty: p.Tier.StrandPenalty, Predicted: p.Tier.Sizing == policy.PredictiveEOQ}
	}
	if p.Kind == policy.Federated {
		b = private.Edge.ShrinkWhenScarce(edge.Batch{Size: int64(p.Batch)})
	}
	l := e.Limiter(p.Name)
	return &ledgerLimiter{l}, l.SetBatch(b)
}

// openEdge returns the node's edge, which the first call opens.
func (t *Tier) openEdge() (*edge.Edge, error) {
	if e := t.edge.Load(); e != nil {
		return e, nil
	}
	t.edgeMu.Lock()
	defer t.edgeMu.Unlock()
	if t.closed {
		return nil, edge.ErrClosed
	}
	if e := t.edge.Load(); e != nil {
		return e, nil
	}
	ready, cancel := context.WithCancel(t.ctx)
	// With a canceled context Open does not wait for the first exchange. The first check waits for
	// it instead.
	cancel()
	e, err := edge.Open(ready, private.Edge.DivideKeys(private.Edge.WithExchange(t.cfg.Edge, t.cfg.Exchange)))
	if err != nil {
		return nil, err
	}
	t.edge.Store(e)
	return e, nil
}
