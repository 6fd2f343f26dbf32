package decide

import (
	"context"
	"time"

	"github.com/tkcoord/tkcoord/internal/linger"
)

// An edge process answers only what a node answers without its log. It sends every other request to a node, whose own Decider
// chooses the cluster, waits for recalls and turns, and records the result.

// isAtEdge reports whether the Decider belongs to an edge process.
func (d *Decider) isAtEdge() bool { return d.node == nil }

// askNode has a node decide q, and lets the cache and the credits learn from the result. key is from before q was sent.
//
// They also learn from a result that arrives shortly after the caller's deadline. Otherwise a proxy whose timeout is shorter than the
// round trip to the cluster would never get a decision, because none of its keys could earn a lease or have a cached denial.
func (d *Decider) askNode(ctx context.Context, q *request, key cacheKey) (Result, error) {
	ask := func(ctx context.Context, q *request) (Result, error) {
		res, err := d.sendToOwner(ctx, q)
		if err == nil {
			d.learn(q, key, &res)
		} else {
			d.recordShortDeadline(q, err)
		}
		return res, err
	}
	if _, hasDeadline := ctx.Deadline(); !hasDeadline || !q.isKnown || !q.isPlainCharge() {
		return ask(ctx, q)
	}
	own := q.clone() // The caller may go on with q.
	res, err := linger.Call(ctx, d.linger(), func(ctx context.Context) (Result, error) { return ask(ctx, own) })
	return res, markAbandoned(ctx, err)
}

// finishAtEdge returns the answer to q, which has the result res, and records it if no node has.
func (d *Decider) finishAtEdge(ctx context.Context, q *request, res Result) Result {
	if res.Failure != nil {
		d.record(ctx, q, &res, time.Since(q.arrivedAt))
	}
	return res
}

// AnswerUndecided answers r as Decide does if the cluster fails r with err. It is for a request that an edge has passed on as a part
// of another call, which has begun at the given time.
func (d *Decider) AnswerUndecided(ctx context.Context, r *Request, begin time.Time, err error) (Result, error) {
	q, invalid := d.accept(r)
	if invalid != nil {
		return Result{}, err
	}
	q.arrivedAt = begin
	res, err := d.answerUndecided(ctx, q, begin, Result{}, err)
	if err != nil {
		return Result{}, err
	}
	return d.finishAtEdge(ctx, q, res), nil
}
