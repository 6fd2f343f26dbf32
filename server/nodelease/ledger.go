package nodelease

import (
	"context"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/embedded"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// edgeParts appends the parts to buffer in the form that the node's edge takes. It returns nil if
// the Holder is closed.
func (h *Holder) edgeParts(buffer []edge.Part, parts []policy.Part) []edge.Part {
	for _, p := range parts {
		l, err := h.limiters.get(p.Policy, h.newLimiter)
		if err != nil {
			return nil
		}
		buffer = append(buffer, edge.Part{Limiter: l, Key: p.Key, Cost: p.Cost})
	}
	return buffer
}

// hasLimiter reports whether a key of the part's policy has ever been able to earn a lease. The parts of other
// policies bypass the node's edge.
func (h *Holder) hasLimiter(p policy.Part) bool { return h.limiters.has(p.Policy.Name) }

// canEarnLease reports whether the owner might lease credits for a part that it has admitted with the decision d.
func canEarnLease(p policy.Part, d *strategy.Decision) bool {
	switch {
	case p.Policy.Leasing.Batch > 0:
		return true
	case !escrow.ExceedsFloor(d.Remaining, p.Cost): // Most keys end here, before RefillTime allocates.
		return false
	case p.Policy.HasFixedWindows():
		return escrow.CanLease(d.Limit, d.Remaining, p.Cost, p.Policy.FixedWindowLength())
	}
	return escrow.CanLease(d.Limit, d.Remaining, p.Cost, p.Policy.RefillTime())
}

// fromEdge converts the edge's admission of a part.
func fromEdge(d *edge.Decision) strategy.Decision {
	return strategy.Decision{
		Allowed: true, Limit: d.Limit, Remaining: d.Remaining, RemainingIsEstimate: d.RemainingIsEstimate, ResetAt: d.ResetAt.UnixMilli(),
		ChargedAt: max(0, d.ChargedAt.UnixMilli()), // The zero time is before 1970.
	}
}

// toEdge converts the cluster's decision on a part.
func (h *Holder) toEdge(p policy.Part, d *strategy.Decision) edge.Decision {
	return edge.Decision{
		Allowed: d.Allowed, Reason: d.Reason, Limit: d.Limit, Remaining: d.Remaining, RemainingIsEstimate: d.RemainingIsEstimate,
		ResetAt: time.UnixMilli(d.ResetAt), ResetAfter: time.Duration(max(0, d.ResetAt-int64(h.cfg.Clock()))) * time.Millisecond,
		Window: time.Duration(p.Policy.FixedWindowLength()) * time.Millisecond,
	}
}

// RecordAdmission tells the node's edge that the log has admitted parts, which earns their keys leases.
func (h *Holder) RecordAdmission(parts []policy.Part, decisions []strategy.Decision) {
	for i, p := range parts {
		if !h.hasLimiter(p) && !canEarnLease(p, &decisions[i]) {
			return
		}
	}
	leased := h.edgeParts(nil, parts)
	if leased == nil {
		return
	}
	admissions := make([]edge.Decision, len(parts))
	for i, p := range parts {
		admissions[i] = h.toEdge(p, &decisions[i])
	}
	embedded.Edge.RecordAdmission(leased, admissions)
}

// RecordShortDeadline tells the node's edge that a request with the part p could not wait for the root.
func (h *Holder) RecordShortDeadline(p policy.Part) {
	if leased := h.edgeParts(nil, []policy.Part{p}); leased != nil {
		embedded.Edge.RecordShortDeadline(leased[0])
	}
}

// CorrectRemaining takes note of d, a decision that the cluster has made on the key of p at most age ago. If the
// node has a lease of the key, it lowers d.Remaining to its own estimate.
func (h *Holder) CorrectRemaining(p policy.Part, d *strategy.Decision, age time.Duration) {
	if !h.hasLimiter(p) {
		return
	}
	if leased := h.edgeParts(make([]edge.Part, 0, 1), []policy.Part{p}); leased != nil {
		d.Remaining = embedded.Edge.CorrectRemaining(leased[0], h.toEdge(p, d), age)
	}
}

// newLimiter returns the edge's limiter for p, configured with the policy's batch settings.
func (h *Holder) newLimiter(p *policy.Policy) (*edge.Limiter, error) {
	e, err := h.openEdge()
	if err != nil {
		return nil, err
	}
	l := e.Limiter(p.Name)
	embedded.Edge.SetPeriod(l, p.FixedWindowLength(), p.RefillTime())
	if p.Leasing.Batch == 0 {
		embedded.Edge.ClearBatch(l) // Keys earn their leases.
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
func (h *Holder) openEdge() (*edge.Edge, error) {
	h.edgeMu.Lock()
	defer h.edgeMu.Unlock()
	if h.ctx.Err() != nil {
		return nil, edge.ErrClosed
	}
	if e := h.edge.Load(); e != nil {
		return e, nil
	}
	ready, cancel := context.WithCancel(h.ctx)
	cancel() // With a canceled context, Open does not wait for the first exchange.
	e, err := edge.Open(ready, embedded.Edge.DivideKeys(embedded.Edge.WithExchange(h.cfg.Edge, h.cfg.Exchange)))
	if err != nil {
		return nil, err
	}
	h.edge.Store(e)
	h.watching.Go(func() {
		h.cfg.WatchNotices(h.ctx, h.cfg.Edge.EdgeID, func(m *tkcoordv1.WatchResponse) { embedded.Edge.ApplyNotices(e, m) })
	})
	return e, nil
}
