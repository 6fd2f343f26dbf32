package nodeclient

import (
	"context"
	"crypto/rand"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// This file has the client's side of a charge that may wait for its turn. The packages for Python and TypeScript follow the same rules;
// see docs/decisions/waiting.md.

const (
	// pollRetryPause is the pause after a poll that has failed.
	pollRetryPause = 50 * time.Millisecond
	// withdrawTimeout bounds the call that withdraws the request of a caller who has left.
	withdrawTimeout = time.Second
	// firstGrace is by how much a request's second turn may be late. It doubles with each further turn, so that a process or
	// a cluster that is always slow does not use up the limit without proceeding.
	firstGrace = 25 * time.Millisecond
)

// An Attempt sends a request to one node.
type Attempt = func(context.Context, tkcoordv1.ChargesClient) (*tkcoordv1.ChargeResponse, error)

// A WaitingClient connects one request to the cluster. The caller must set all fields but HasQueued.
type WaitingClient struct {
	// Call makes attempts until a node responds, or the cluster counts as unreachable. Each attempt takes one round trip.
	Call func(context.Context, Attempt) (*tkcoordv1.ChargeResponse, error)
	// Poll makes at least one attempt, which a node may hold for tkcoordv1.MaxPoll.
	Poll func(context.Context, Attempt) (*tkcoordv1.ChargeResponse, error)
	// Release gives back a reservation whose work will not run.
	Release func(id string)
	// Clock should be shared by all requests of a process.
	Clock *NodeClock
	// HasQueued becomes true when the request is queued. It must not fail open from then on.
	HasQueued bool
}

// Charge returns the final response to req, which it does not modify, after as many calls as its wait takes. If req has a
// positive wait_ms, a turn that has ended before its response arrives is dropped, and the request waits again.
// If ctx ends, Charge withdraws the request and fails.
func (c *WaitingClient) Charge(ctx context.Context, req *tkcoordv1.ChargeRequest) (*tkcoordv1.ChargeResponse, error) {
	w := c.newWait(req)
	if req.GetWaitMs() > 0 {
		w.deadline = time.Now().Add(time.Duration(req.GetWaitMs()) * time.Millisecond)
	}
	for grace := time.Duration(0); ; grace = max(firstGrace, 2*grace) {
		res, err := c.Call(ctx, w.attempt(0))
		res, err = w.pollWhileQueued(ctx, res, err)
		proceedBy := res.GetWait().GetProceedByMs()
		hasShortTurn := req.GetWaitMs() > 0 && proceedBy != 0
		if !hasShortTurn || !w.nodeClock.advanceTo(time.Now()).After(time.UnixMilli(proceedBy).Add(grace)) {
			return res, err
		}
		w.release(res)
		w.req.IdempotencyKey, w.req.ArrivalUs = rand.Text(), res.Wait.ArrivalUs
	}
}

// Resume is like Charge for a request whose first response, which says that it is queued, has arrived in another way.
func (c *WaitingClient) Resume(
	ctx context.Context, req *tkcoordv1.ChargeRequest, first *tkcoordv1.ChargeResponse,
) (*tkcoordv1.ChargeResponse, error) {
	return c.newWait(req).pollWhileQueued(ctx, first, nil)
}

// A wait is the state of one request.
type wait struct {
	*WaitingClient
	req *tkcoordv1.ChargeRequest
	// deadline is zero until the request has one of its own, or has learned that of its policy.
	deadline time.Time
	// nodeClock is the reading for the latest response.
	nodeClock reading
}

func (c *WaitingClient) newWait(req *tkcoordv1.ChargeRequest) *wait {
	w := &wait{WaitingClient: c, req: proto.CloneOf(req)}
	w.req.IdempotencyKey = rand.Text()
	return w
}

// attempt returns the Attempt for a call that a node may hold for the time poll.
func (w *wait) attempt(poll time.Duration) Attempt {
	return func(ctx context.Context, charges tkcoordv1.ChargesClient) (*tkcoordv1.ChargeResponse, error) {
		req, sentAt := proto.CloneOf(w.req), time.Now()
		req.PollMs = new(poll.Milliseconds())
		if !w.deadline.IsZero() {
			req.WaitMs = new(max(1, w.deadline.Sub(sentAt).Milliseconds()))
		}
		res, err := charges.Charge(ctx, req)
		if res.GetWait() != nil {
			w.nodeClock = w.Clock.observe(res.Wait, sentAt)
		}
		return res, err
	}
}

// pollWhileQueued takes the outcome of a call, and repeats the call for as long as the request is queued.
func (w *wait) pollWhileQueued(ctx context.Context, res *tkcoordv1.ChargeResponse, err error) (*tkcoordv1.ChargeResponse, error) {
	for err == nil && res.GetWait().GetQueued() {
		w.req.ArrivalUs, w.HasQueued = res.Wait.ArrivalUs, true
		if w.deadline.IsZero() {
			w.deadline = time.Now().Add(time.Duration(res.Wait.WaitMs) * time.Millisecond)
		}
		res, err = w.Poll(ctx, w.attempt(tkcoordv1.MaxPoll))
		if err == nil || reason.Of(err) == reason.Exhausted {
			continue
		}
		time.Sleep(pollRetryPause)
		if ctx.Err() == nil { // A short call finds a node that works, or the error that lasts.
			res, err = w.Call(ctx, w.attempt(0))
		}
	}
	if hasLeft := err != nil && ctx.Err() != nil; hasLeft && w.req.ArrivalUs != 0 {
		w.withdraw(ctx)
	}
	return res, err
}

// withdraw gives up the request's place, or its reservation if it has just had its turn.
func (w *wait) withdraw(ctx context.Context) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), withdrawTimeout)
	defer cancel()
	w.deadline, w.req.WaitMs = time.Time{}, new(int64)
	res, _ := w.Call(ctx, w.attempt(0)) // After a failure, the place and the reservation expire.
	w.release(res)
}

// release gives back the reservation in res, if there is one. res may be nil.
func (w *wait) release(res *tkcoordv1.ChargeResponse) {
	if id := res.GetReservationId(); id != "" {
		w.Release(id)
	}
}
