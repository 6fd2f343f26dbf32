package route

import (
	"context"
	"time"

	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/transport"
)

// A call whose denial a recall may reverse is parked at the node that received it. Each node applies
// the holders' answers to its own replica, so it knows when to send the call to the leader again, and
// a parked call costs neither log entries nor a place in the relay.

// MaxParkTime bounds how long a call waits for recalls in all. It covers a recall of reports and a
// recall of returns that both time out.
const MaxParkTime = 2500 * time.Millisecond

// awaitRecall parks c, whose c.wait is not nil, and dispatches it again whenever its recall has made
// progress, until the log has decided it. If the call runs out of time or the node has no room for it,
// c keeps its denial, which has the reason LEASED_ELSEWHERE, and its wait. The recall continues.
func (r *Router) awaitRecall(ctx context.Context, c *Call) error {
	release, full := incoming.Occupy(ctx, r.waiters)
	if full != nil {
		return nil
	}
	defer release()
	admission.Yield(ctx)
	parked, cancel := context.WithDeadline(ctx, c.parkDeadline(ctx))
	defer cancel()
	waiter := r.node.Replica().NewWaiter()
	defer waiter.Leave()
	for c.wait != nil && r.park(parked, waiter, c) {
		if err := r.dispatchUntilDecided(ctx, c); err != nil {
			return err
		}
	}
	return nil
}

// parkDeadline returns when the call must stop waiting for recalls. That leaves a quarter of the time
// until the deadline of ctx, for the last attempt and for the response.
func (c *Call) parkDeadline(ctx context.Context) time.Time {
	limit := MaxParkTime
	if c.maxPark > 0 {
		limit = min(limit, c.maxPark)
	}
	if deadline, ok := ctx.Deadline(); ok {
		limit = min(limit, time.Until(deadline)*3/4)
	}
	return time.Now().Add(limit)
}

// park blocks until c should be dispatched again, and reports whether that happened before ctx ended.
// It returns false at once if too many calls wait for the same budget.
func (r *Router) park(ctx context.Context, waiter *transport.Waiter, c *Call) bool {
	woken := waiter.Await(c.wait, c.index)
	if woken == nil {
		return false
	}
	// The deadline counts from the entry that set it, so it has passed at the leader too.
	timeout := time.NewTimer(time.Duration(max(1, c.wait.Deadline-c.clock)) * time.Millisecond)
	defer timeout.Stop()
	select {
	case <-woken:
	case <-timeout.C:
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}
