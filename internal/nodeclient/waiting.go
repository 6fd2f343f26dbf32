package nodeclient

import (
	"context"
	"crypto/rand"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// This file has the client's side of a charge that may wait for its turn. The packages for Python and TypeScript follow the same rules;
// see docs/decisions/waiting.md.

const (
	// pollRetryPause is the pause after a poll that has failed.
	pollRetryPause = 50 * time.Millisecond
	// firstGrace is by how much a request's second turn may be late. It doubles with each further turn, so that a process or
	// a cluster that is always slow does not use up the limit without proceeding.
	firstGrace = 25 * time.Millisecond
)

// An Attempt sends a request to one node.
type Attempt = func(context.Context, tkcoordv1.ChargesClient) (*tkcoordv1.ChargeResponse, error)

// A WaitingClient connects one request to the cluster. The caller must set the first group of fields.
type WaitingClient struct {
	// Call makes attempts until a node responds, or the cluster counts as unreachable. Each attempt takes one round trip.
	Call func(context.Context, Attempt) (*tkcoordv1.ChargeResponse, error)
	// Poll makes at least one attempt, which a node may hold for tkcoordv1.MaxPoll.
	Poll func(context.Context, Attempt) (*tkcoordv1.ChargeResponse, error)
	// Undo gives back a turn that has come too late. The request waits again when Undo has returned.
	Undo func(context.Context, *Receipt)
	// Clock and Losses should be shared by all requests of a process.
	Clock  *NodeClock
	Losses *LostTurns

	// HasQueued becomes true when the request is queued. It must not fail open from then on.
	HasQueued bool
	// Receipt is set when the request has ended, unless it is certain that the request is neither charged nor queued. The caller must
	// undo it if the request's work does not run.
	Receipt *Receipt
}

// A Receipt has what is needed to undo a request.
type Receipt struct {
	Undo *tkcoordv1.UndoRequest
	// SentAt is the earliest time at which the cluster can have charged the request.
	SentAt time.Time
	// IsAdmitted is true if the cluster's log is known to have admitted the request.
	IsAdmitted bool
}

// Charge returns the final response to req, which it does not modify, after as many calls as its wait takes. If req has a
// positive wait_ms, a turn that has ended before its response arrives is undone, and the request waits again.
func (c *WaitingClient) Charge(ctx context.Context, req *tkcoordv1.ChargeRequest) (*tkcoordv1.ChargeResponse, error) {
	w := c.newWait(req)
	if req.GetWaitMs() > 0 {
		w.deadline = time.Now().Add(time.Duration(req.GetWaitMs()) * time.Millisecond)
	}
	for grace := time.Duration(0); ; grace = max(firstGrace, 2*grace) {
		res, err := c.Call(ctx, w.attempt(0))
		res, err = w.pollWhileQueued(ctx, res, err)
		proceedBy := res.GetWait().GetProceedByMs()
		if hasShortTurn := req.GetWaitMs() > 0 && proceedBy != 0; !hasShortTurn {
			return res, err
		}
		lateness := w.nodeClock.advanceTo(time.Now()).Sub(time.UnixMilli(proceedBy))
		if lateness <= grace {
			c.Losses.noteKept()
			return res, err
		}
		c.Losses.noteLost(req.Parts[0].Policy, lateness)
		c.Undo(ctx, c.Receipt)
		w.req.ArrivalUs = res.Wait.ArrivalUs
		w.renewID()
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
	// uncharged is the latest time at which the request with its current ID is known to have been uncharged.
	uncharged time.Time
	// hasLostAttempt is true if an attempt with that ID has had an unknown outcome.
	hasLostAttempt bool
}

func (c *WaitingClient) newWait(req *tkcoordv1.ChargeRequest) *wait {
	w := &wait{WaitingClient: c, req: proto.CloneOf(req)}
	w.renewID()
	return w
}

// renewID makes the request a new one for the cluster's log.
func (w *wait) renewID() {
	w.req.RequestId, w.uncharged, w.hasLostAttempt = rand.Text(), time.Now(), false
}

// attempt returns the Attempt for a call that a node may hold for the time poll.
func (w *wait) attempt(poll time.Duration) Attempt {
	return func(ctx context.Context, charges tkcoordv1.ChargesClient) (*tkcoordv1.ChargeResponse, error) {
		req, sentAt := proto.CloneOf(w.req), time.Now()
		req.PollMs = new(poll.Milliseconds())
		if !w.deadline.IsZero() {
			req.WaitMs = new(max(1, w.deadline.Sub(sentAt).Milliseconds()))
		}
		var node peer.Peer // gRPC fills it in once it has a connection for the call.
		res, err := charges.Charge(ctx, req, grpc.Peer(&node))
		if err != nil && node.Addr != nil && reason.IsOutcomeUnknown(reason.Of(err)) {
			w.hasLostAttempt = true
		}
		if res.GetWait().GetQueued() {
			w.uncharged = sentAt
		}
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
		select {
		case <-time.After(pollRetryPause): // A short call finds a node that works, or the error that lasts.
			res, err = w.Call(ctx, w.attempt(0))
		case <-ctx.Done():
		}
	}
	w.Receipt = w.receiptFor(res, err)
	return res, err
}

// receiptFor returns the value of WaitingClient.Receipt for a request with the given outcome.
func (w *wait) receiptFor(res *tkcoordv1.ChargeResponse, err error) *Receipt {
	d, mayBeQueued := res.GetDecision(), err != nil && w.req.ArrivalUs != 0
	if !d.GetAllowed() && !w.hasLostAttempt && !mayBeQueued {
		return nil
	}
	req := proto.CloneOf(w.req)
	if !mayBeQueued {
		req.ArrivalUs = 0
	}
	return &Receipt{Undo: &tkcoordv1.UndoRequest{Charge: req}, SentAt: w.uncharged, IsAdmitted: d.GetAllowed() && !d.GetShadow()}
}
