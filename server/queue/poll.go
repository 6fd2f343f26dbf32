package queue

import (
	"context"
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/transport"
)

// A poll is a call that the leader holds for a waiter.
type poll struct {
	waiter *waiter
	// request is the argument of Table.Poll, which may return while request is in the log.
	request *Request
	// hasTurn is true once the request is chosen for the log, or is withdrawn. Table.mu guards it.
	hasTurn bool
	// done is closed when request has had its turn, and has its outcome.
	done chan struct{}
}

// Poll waits for the turn of a request that has a place, and returns its outcome. It returns early, with hasHadTurn false, if the
// request has no place, at c.Queueing.PollEnd, when the leader changes or drains, or when ctx ends, which also ends the request's wait.
// If ctx ends while the request is in the log, the error wraps transport.ErrOutcomeUnknown.
//
// The table keeps c, and may still pass it to Config.Propose after Poll has returned.
func (t *Table) Poll(ctx context.Context, c *Request, leaderChanged <-chan struct{}) (_ decide.Result, hasHadTurn bool, _ error) {
	p := t.beginPoll(c)
	if p == nil {
		return decide.Result{}, false, nil
	}
	select {
	case <-p.done:
	case <-time.After(min(time.Until(c.Queueing.PollEnd), tkcoordv1.MaxPoll)):
	case <-leaderChanged:
	case <-ctx.Done():
	case <-t.cfg.Draining:
	}
	if !t.endPoll(p, ctx.Err() != nil) {
		return decide.Result{}, false, nil
	}
	select {
	case <-p.done:
		return c.Result, true, c.Err
	case <-ctx.Done():
		return decide.Result{}, true, fmt.Errorf("%w: %w", transport.ErrOutcomeUnknown, context.Cause(ctx))
	}
}

// beginPoll makes the request of c eligible for its turn, until endPoll. It returns nil if the request has no place.
func (t *Table) beginPoll(c *Request) *poll {
	t.mu.Lock()
	defer t.mu.Unlock()
	w := t.findWaiter(c)
	if w == nil {
		return nil
	}
	w.request = c.clone()
	w.poll = &poll{waiter: w, request: c, done: make(chan struct{})}
	t.wakeQueuesOf(w)
	return w.poll
}

// endPoll reports whether p has had its turn. If not, p will not get one, and its request loses its places if hasLeft is true.
func (t *Table) endPoll(p *poll, hasLeft bool) (hasHadTurn bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if p.hasTurn {
		return true
	}
	p.waiter.poll = nil
	p.waiter.expireAfter(placeGrace)
	if hasLeft {
		t.remove(p.waiter, waitAbandoned)
	}
	return false
}
