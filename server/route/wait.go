package route

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
	"github.com/tkcoord/tkcoord/server/queue"
	"github.com/tkcoord/tkcoord/transport"
)

// A charge that may wait reaches the leader in two kinds of calls. An ordinary call decides it or gives it a place in a queue,
// and returns at once. A poll is held at the leader until the turn of that place. Package queue has the queues,
// and this file connects them to the calls.

// errDraining ends a poll that has had no effect.
var errDraining = fmt.Errorf("%w: this node is shutting down", transport.ErrNotLeader)

// AwaitTurn implements decide.Node.
func (r *Router) AwaitTurn(ctx context.Context, req *decide.Request) (decide.Result, error) {
	c := newChargeCall(req)
	err := r.pollLeader(ctx, c)
	hasEnded := ctx.Err() != nil || r.draining.Err() != nil
	if hasEnded || !canRetry(&c.Call, err) {
		return c.result(err)
	}
	// The leader has changed, or is about to. An ordinary call finds the next one, and joins its queue.
	waitBeforeRetry(ctx, err, r.node.LeaderChanged(), c.queueing.PollEnd)
	res, failure := r.Execute(ctx, req)
	if errors.Is(err, transport.ErrOutcomeUnknown) {
		failure = rpcerr.KeepOutcomeUnknown(failure)
	}
	return res, failure
}

// pollLeader is like dispatchOnce for a poll.
func (r *Router) pollLeader(ctx context.Context, c *ChargeCall) error {
	leaderChanged := r.node.LeaderChanged()
	address, isFollower := r.forwarder.OtherLeader()
	if !isFollower {
		admission.Leave(ctx) // The request's place counts against the bound on waiters.
		ctx, cancel := context.WithDeadline(ctx, c.queueing.PollEnd.Add(defaultCallTimeout))
		defer cancel()
		return r.WaitAsLeader(ctx, &c.Call)
	}
	return r.pollOtherNode(ctx, c, func(ctx context.Context) error {
		w, err := c.encode(r.traces.EncodeSpan(ctx))
		if err != nil {
			return err
		}
		pending, err := r.relays.send(ctx, relayKey{address: address, isForWaiters: true}, &c.Call, w)
		if err != nil {
			return err
		}
		err = r.awaitReply(ctx, &c.Call, pending, leaderChanged)
		if err != nil { // After a change of the leader, the former one may still hold the call.
			_, _ = pending.Abandon(context.Canceled)
		}
		return err
	})
}

// pollOtherNode calls send, which forwards c to a node that may hold it. Meanwhile, c counts against this node's bound on waiters.
func (r *Router) pollOtherNode(ctx context.Context, c *ChargeCall, send func(context.Context) error) error {
	switch release, err := incoming.Occupy(ctx, r.waiters); {
	case err == nil:
		defer release()
		admission.Leave(ctx)
	case c.queueing.IsDefault: // The call must not fail, so the gate's bound on memory takes over.
		admission.Yield(ctx)
	default:
		return err
	}
	ctx, cancel := context.WithDeadline(ctx, c.queueing.PollEnd.Add(defaultCallTimeout))
	defer cancel()
	defer context.AfterFunc(r.draining, cancel)()
	return send(ctx)
}

// WaitAsLeader executes a poll on this node, which is expected to be the leader, and stores the response in call. If the poll
// ends before the request's turn, or the request has no place, the call is executed like an ordinary one. The errors are
// those of dispatchUntilDecided.
func (r *Router) WaitAsLeader(ctx context.Context, call *Call) error {
	c, isCharge := call.Request.(*ChargeCall)
	if !isCharge || c.queueing == nil {
		return rpcerr.Forbidden("only a charge that waits can be held")
	}
	leaderChanged := r.node.LeaderChanged()
	if err := r.awaitService(ctx); err != nil {
		return err
	}
	if res, hasHadTurn, err := r.queues.Poll(ctx, c.cloneForTurn().queueRequest(), leaderChanged); hasHadTurn {
		c.SetResult(res)
		return err
	}
	switch {
	case ctx.Err() != nil:
		return fmt.Errorf("%w: %w", transport.ErrNotProposed, context.Cause(ctx))
	case r.draining.Err() != nil:
		return errDraining
	}
	r.executeAsLeader(ctx, 0, call)
	return call.err
}

// cloneForTurn returns a copy of a poll that stays valid after the poll has ended, and that only the log may decide.
func (c *ChargeCall) cloneForTurn() *ChargeCall {
	clone := &ChargeCall{Call: c.Call, charge: new(*c.charge), queueing: new(*c.queueing), hasTurn: true}
	clone.Request = clone
	return clone
}

// proposeTurns implements queue.Config.Propose.
func (r *Router) proposeTurns(ctx context.Context, turns []*queue.Request) {
	calls := make([]*Call, len(turns))
	for i, q := range turns {
		calls[i] = &q.Call.(*ChargeCall).Call
	}
	ctx, cancel := context.WithTimeout(ctx, defaultCallTimeout)
	defer cancel()
	r.executeAsLeader(ctx, 0, calls...)
	for _, q := range turns {
		c := q.Call.(*ChargeCall)
		q.Result, q.Err = c.result(c.err)
	}
}

// divertWaiting answers those of the writes that must wait behind other requests or for their limits, and returns the rest in the same
// slice. waiting has the requests among the rest that may wait, which the caller must pass to recordOutcomes.
func (r *Router) divertWaiting(writes []*Call) (rest []*Call, waiting []*ChargeCall) {
	rest = slices.DeleteFunc(writes, func(call *Call) bool {
		c, isCharge := call.Request.(*ChargeCall)
		if mayWait := isCharge && c.queueing != nil; !mayWait || c.hasTurn {
			return false
		}
		if r.queues.AnswerWithoutLog(c.queueRequest()) {
			c.takeOutcomeFromQueue()
			return true
		}
		waiting = append(waiting, c)
		return false
	})
	return rest, waiting
}

// recordOutcomes updates the queues after the log has executed calls that may wait.
func (r *Router) recordOutcomes(calls []*ChargeCall) {
	for _, c := range calls {
		c.inQueue.Result, c.inQueue.Err = c.result(c.err)
		r.queues.RecordOutcome(c.inQueue)
		c.takeOutcomeFromQueue()
	}
}

// queueRequest returns c.inQueue, which it creates or updates for the next attempt. c.queueing must not be nil.
func (c *ChargeCall) queueRequest() *queue.Request {
	if c.inQueue == nil {
		c.inQueue = &queue.Request{Charge: c.charge, Queueing: c.queueing, Owner: c.owner, Call: c}
		if c.idempotencyKey != "" {
			c.inQueue.IdempotencyKey = new(c.scopedKey())
		}
	}
	c.inQueue.NeedsLog = c.batch != nil && !c.maySkipLog() // An item of a batch has no key under which its response could be found.
	return c.inQueue
}

// takeOutcomeFromQueue makes the outcome of c.inQueue that of c.
func (c *ChargeCall) takeOutcomeFromQueue() {
	c.err = c.inQueue.Err
	if c.err == nil {
		c.SetResult(c.inQueue.Result)
	}
}

// queueingToProto returns the value of Call.queueing. w may be nil.
func queueingToProto(w *decide.Queueing) *tkcoordv1.Queueing {
	if w == nil {
		return nil
	}
	now := time.Now()
	return &tkcoordv1.Queueing{
		WaitNs: int64(w.Deadline.Sub(now)), PollNs: int64(w.PollEnd.Sub(now)), ArrivalUs: w.Arrival,
		IsDefault: w.IsDefault, Withdraws: w.Withdraws,
	}
}

// queueingFromProto is the reverse of queueingToProto.
func queueingFromProto(w *tkcoordv1.Queueing) *decide.Queueing {
	if w == nil {
		return nil
	}
	now := time.Now()
	return &decide.Queueing{
		Deadline: now.Add(time.Duration(w.WaitNs)), PollEnd: now.Add(time.Duration(w.PollNs)), Arrival: w.ArrivalUs,
		IsDefault: w.IsDefault, Withdraws: w.Withdraws,
	}
}
