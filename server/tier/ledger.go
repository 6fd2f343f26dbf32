package tier

import (
	"context"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/private"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// edgeParts appends the parts to buffer in the form that the node's edge takes. It returns nil if
// the Tier is closed.
func (t *Tier) edgeParts(buffer []edge.Part, parts []policy.Part) []edge.Part {
	for _, p := range parts {
		l, err := t.limiters.get(p.Policy, t.newLimiter)
		if err != nil {
			return nil
		}
		buffer = append(buffer, edge.Part{Limiter: l, Key: p.Key, Cost: p.Cost})
	}
	return buffer
}

// fromEdge converts the edge's admission of a part.
func fromEdge(d *edge.Decision) strategy.Decision {
	return strategy.Decision{Allowed: true, Limit: d.Limit, Remaining: d.Remaining, ResetAt: d.ResetAt.UnixMilli()}
}

// RecordAdmission tells the node's edge that the log has admitted parts, which earns their keys
// leases. For a key that has a lease, it lowers Remaining in decisions by the admissions that the
// node has not reported yet.
func (t *Tier) RecordAdmission(parts []policy.Part, decisions []strategy.Decision) {
	leased := t.edgeParts(nil, parts)
	if leased == nil {
		return
	}
	now, admissions := int64(t.cfg.Clock()), make([]edge.Decision, len(parts))
	for i, d := range decisions {
		admissions[i] = edge.Decision{
			Allowed: true, Limit: d.Limit, Remaining: d.Remaining, ResetAt: time.UnixMilli(d.ResetAt),
			ResetAfter: time.Duration(max(0, d.ResetAt-now)) * time.Millisecond,
			Window:     time.Duration(parts[i].Policy.FixedWindowLength()) * time.Millisecond,
		}
	}
	private.Edge.RecordAdmission(leased, admissions)
	for i := range decisions {
		decisions[i].Remaining = admissions[i].Remaining
	}
}

// newLimiter returns the edge's limiter for p, configured with the policy's batch settings.
func (t *Tier) newLimiter(p *policy.Policy) (*edge.Limiter, error) {
	e, err := t.openEdge()
	if err != nil {
		return nil, err
	}
	l := e.Limiter(p.Name)
	private.Edge.SetRefillTime(l, p.RefillTime())
	if p.Leasing.Batch == 0 {
		private.Edge.ClearBatch(l) // Keys earn their leases.
		return l, nil
	}
	b := edge.Batch{
		Size: int64(p.Leasing.Batch), LowWater: int64(min(p.Leasing.LowWater, strategy.MaxCost)),
		ReturnIdle: time.Duration(p.Leasing.ReturnIdleAfter) * time.Millisecond,
	}
	if p.Leasing.Sizing != policy.FixedSizes {
		b.EOQ = edge.EOQ{
			OrderCost: p.Leasing.OrderCost, StrandPenalty: p.Leasing.StrandPenalty, Predicted: p.Leasing.Sizing == policy.PredictiveEOQ,
		}
	}
	return l, l.SetBatch(b)
}

// openEdge returns the node's edge, which the first call opens.
func (t *Tier) openEdge() (*edge.Edge, error) {
	t.edgeMu.Lock()
	defer t.edgeMu.Unlock()
	if t.ctx.Err() != nil {
		return nil, edge.ErrClosed
	}
	if e := t.edge.Load(); e != nil {
		return e, nil
	}
	ready, cancel := context.WithCancel(t.ctx)
	cancel() // With a canceled context, Open does not wait for the first exchange.
	e, err := edge.Open(ready, private.Edge.DivideKeys(private.Edge.WithExchange(t.cfg.Edge, t.cfg.Exchange)))
	if err != nil {
		return nil, err
	}
	t.edge.Store(e)
	t.watching.Go(func() {
		t.cfg.WatchRecalls(t.ctx, t.cfg.Edge.EdgeID, func(m *tkcoordv1.WatchResponse) { private.Edge.ApplyRecalls(e, m) })
	})
	return e, nil
}
