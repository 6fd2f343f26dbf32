package route

import (
	"context"
	"time"

	"github.com/tkcoord/tkcoord/server/decide"
)

// This file has the methods through which a decide.Decider sends charges on their way.

// Execute implements decide.Cluster.
func (r *Router) Execute(ctx context.Context, req *decide.Request) (decide.Result, error) {
	c := newChargeCall(req)
	r.markCannotWait(ctx, c)
	if _, hasDeadline := ctx.Deadline(); hasDeadline && c.queueing != nil {
		// The deadline leaves time for waiting in a queue, which must not be spent on waiting for a leader.
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, defaultCallTimeout)
		defer cancel()
	}
	return c.result(r.explainUnknownPolicy(r.dispatchUntilDecided(ctx, &c.Call)))
}

// ExecuteOnce implements decide.Cluster.
func (r *Router) ExecuteOnce(ctx context.Context, items []*decide.Item) {
	charges, calls := make([]*ChargeCall, len(items)), make([]*Call, len(items))
	for i, x := range items {
		c := newChargeCall(&x.Request)
		c.trace = r.traces.EncodeSpan(x.Context)
		r.markCannotWait(x.Context, c)
		charges[i], calls[i] = c, &c.Call
	}
	r.dispatchAllOnce(ctx, calls)
	for i, c := range charges {
		items[i].Result, items[i].Err = c.result(c.err)
	}
}

// markCannotWait sets Charge.CannotWaitForRoot for an attempt in this cluster's log.
func (r *Router) markCannotWait(ctx context.Context, c *ChargeCall) {
	c.charge.CannotWaitForRoot = r.InRegion() && c.cannotWait(ctx, r.transitTime(new(r.ParentState())))
}

// AwaitRecall implements decide.Node.
func (r *Router) AwaitRecall(ctx context.Context, req *decide.Request, waiting decide.Result) (decide.Result, error) {
	c := newChargeCall(req)
	c.SetResult(waiting)
	return c.result(r.awaitRecall(ctx, &c.Call))
}

// Forward implements decide.Node.
func (r *Router) Forward(ctx context.Context, req *decide.Request) (decide.Result, error) {
	c := newChargeCall(req)
	if c.queueing != nil && time.Now().Before(c.queueing.PollEnd) {
		return c.result(r.pollOtherNode(ctx, c, func(ctx context.Context) error { return r.forwardToParent(ctx, &c.Call) }))
	}
	return c.result(r.forwardToParent(ctx, &c.Call))
}
