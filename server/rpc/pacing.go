package rpc

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/server/admission"
)

// A leaky bucket admits a request together with a delay. A client that was written for the ThrottleKit
// contract does not know the field delay_ms, and would proceed at once. So the node that received a
// Check or CheckMany holds the response for the delay, unless the request sets self_paced.

// boundDelay returns the field max_delay_ms for a call whose response may be held under the named
// policy, given the field's value so far. The bound makes the policy deny a request whose turn would
// come after the call's deadline. Such a request must not be charged: it would lengthen the queue
// without being served, and under steady load no request would be served at all.
//
// A call with an idempotency key gets no bound, because its retries must be the same command. If its
// deadline passes, a retry waits for the rest of the delay.
func (r *RateLimiter) boundDelay(ctx context.Context, c *call, policy string, ms int64) int64 {
	deadline, ok := ctx.Deadline()
	if !ok || c.idempotencyKey != "" {
		return ms
	}
	e := r.dispatcher.catalog.find(policy)
	if e == nil {
		return ms
	}
	if bound := e.MaxDelayWithin(time.Until(deadline).Milliseconds()); bound > 0 && (ms <= 0 || bound < ms) {
		return bound
	}
	return ms
}

// holdResponse waits for the longest delay in the decisions of c, and then sets all their delays to 0.
// It returns a status error if the call ends or the node shuts down first.
func (r *RateLimiter) holdResponse(ctx context.Context, c *call, decisions []*throttlekitv1.Decision) error {
	var ms int64
	for _, d := range decisions {
		ms, d.DelayMs = max(ms, d.DelayMs), 0
	}
	if ms > 0 && c.idempotencyKey != "" { // The response may be that of an earlier attempt.
		ms -= max(0, int64(r.dispatcher.node.ClusterTime()-c.clock))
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
	case <-r.drain:
		return status.Error(codes.Unavailable, errNotServing.Error())
	}
	// The denied keys of a CheckMany have waited too.
	for _, d := range decisions {
		if left := max(1, d.TrueRetryAfterMs()-time.Since(begin).Milliseconds()); left < d.TrueRetryAfterMs() {
			d.ExactRetryAfterMs = &left
		}
	}
	return nil
}
