package rpc

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/decide"
)

// A leaky bucket admits a request together with a delay. A client that was written for the ThrottleKit
// contract does not know the field delay_ms, and would proceed at once. So the node that received a
// Check or CheckMany holds the response for the delay, unless the request sets self_paced.

// A pacing says who waits for the delay that a leaky bucket imposes on a request.
type pacing bool

const (
	selfPaced   pacing = true
	pacedByNode pacing = false
)

// pacingOf converts the field self_paced of a request.
func pacingOf(isSelfPaced bool) pacing { return pacing(isSelfPaced) }

// boundDelay lowers r.MaxDelay for a request whose response may be held. The bound makes a policy
// deny a request whose turn would come after the call's deadline. Such a request must not be
// charged: it would lengthen the queue without being served, and under steady load no request would
// be served at all.
//
// A request with an idempotency key gets no bound, because its retries must be the same command. If
// its deadline passes, a retry waits for the rest of the delay.
func (d *dispatcher) boundDelay(ctx context.Context, r *decide.Request) {
	deadline, ok := ctx.Deadline()
	if !ok || r.Once.Key != "" {
		return
	}
	timeLeft := time.Until(deadline).Milliseconds()
	for i := range r.Parts {
		e := d.catalog.find(r.Parts[i].Policy)
		if e == nil {
			continue
		}
		if bound := e.MaxDelayWithin(timeLeft); bound > 0 && (r.MaxDelay == 0 || bound < r.MaxDelay) {
			r.MaxDelay = bound
		}
	}
}

// holdResponse waits for the longest delay in res, the result of r, and then sets all its delays to
// 0. It returns a status error if the call ends or the node shuts down first.
func (s *Charges) holdResponse(ctx context.Context, r *decide.Request, res *decide.Result) error {
	var ms int64
	for i := range res.Decisions {
		ms, res.Decisions[i].Delay = max(ms, int64(res.Decisions[i].Delay)), 0
	}
	if ms > 0 && r.Once.Key != "" { // The response may be that of an earlier attempt.
		ms -= max(0, int64(s.dispatcher.node.ClusterTime()-res.Clock))
	}
	if ms <= 0 {
		return nil
	}
	// The call makes room in the gate, but its memory still counts, which bounds the held calls of
	// each caller.
	admission.Yield(ctx)
	begin := time.Now()
	select {
	case <-time.After(time.Duration(ms) * time.Millisecond):
	case <-ctx.Done():
		return status.FromContextError(ctx.Err()).Err()
	case <-s.drain:
		return status.Error(codes.Unavailable, errNotServing.Error())
	}
	// The denied keys of a CheckMany have waited too.
	for i := range res.Decisions {
		d := &res.Decisions[i]
		if left := max(1, d.RetryAfter-time.Since(begin).Milliseconds()); left < d.RetryAfter {
			d.CorrectRetryAfter(left)
		}
	}
	return nil
}
