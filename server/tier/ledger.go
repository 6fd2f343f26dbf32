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

// A ledgerLimiter is what this node needs to serve a policy that counts on a ledger.
type ledgerLimiter struct {
	*edge.Limiter
}

// checkFromLease decides from the credits of the node's edge. If the edge cannot
// decide it returns errUndecided, and the log decides, on the same ledger.
func (t *Tier) checkFromLease(ctx context.Context, p *policy.Policy, key string, cost int64) (strategy.Decision, error) {
	if cost > int64(p.Limit) { // no grant can be that large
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
	// The edge has too many keys or does not accept this one, a bound of the
	// ledger is reached, or credits came too late at the end of a window.
	return strategy.Decision{}, errUndecided
}

// convertDecision translates a decision of the edge. Remaining is what this node holds,
// as in the contract.
func convertDecision(p *policy.Policy, d *edge.Decision) strategy.Decision {
	r := strategy.Decision{Allowed: d.Allowed, Limit: int64(p.Limit), Remaining: d.Held, ResetAt: d.ResetAt.UnixMilli()}
	if d.Allowed {
		return r
	}
	if p.Kind != policy.Federated {
		r.Remaining = d.Left // of the ledger, that is 0
	}
	r.RetryAfter = max(1, ceilMillis(d.ResetAfter))
	return r
}

// unavailableDenial is the decision for a federated policy while no coordinator answers.
// In the contract that is a denial and not an error.
func (t *Tier) unavailableDenial(p *policy.Policy, d *edge.Decision) strategy.Decision {
	now := t.cfg.Clock()
	end := p.Cadence.At(now).End
	return strategy.Decision{Limit: int64(p.Limit), Remaining: d.Held, ResetAt: int64(end), RetryAfter: max(1, int64(end-now))}
}

func ceilMillis(d time.Duration) int64 {
	return int64(math.Ceil(float64(d) / float64(time.Millisecond)))
}

// newLedgerLimiter returns the limiter of a policy with its batch.
func (t *Tier) newLedgerLimiter(p *policy.Policy) (*ledgerLimiter, error) {
	e, err := t.openEdge()
	if err != nil {
		return nil, err
	}
	if !p.LeasedByNodes() {
		return &ledgerLimiter{e.Limiter(p.Name)}, nil // sizes follow demand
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

// openEdge returns the node's edge. It opens it at the first call.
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
	cancel() // do not wait for the first exchange: the first check does
	e, err := edge.Open(ready, private.Edge.WithExchange(t.cfg.Edge, t.cfg.Exchange))
	if err != nil {
		return nil, err
	}
	t.edge.Store(e)
	return e, nil
}
