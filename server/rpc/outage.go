package rpc

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/transport"
)

// A request with a short deadline can time out on a healthy cluster, so its failure is no evidence
// of an outage. If FailOpen applied to it, any client could switch its limit off. A node that fails
// open therefore probes the leader with a timeout of its own, and admits such a request only while
// the probes fail.

const (
	// probeTimeout is how long the leader may take to respond to a probe. A leader that takes longer is about to be replaced.
	probeTimeout = time.Second
	// probeInterval is the pause after a probe that succeeded.
	probeInterval = 500 * time.Millisecond
	// shortDeadline is the time below which a deadline counts as short. A request with more time waits for at least probeTimeout,
	// even after each node on its way has subtracted responseMargin.
	shortDeadline = probeTimeout + 5*responseMargin
)

// hasShortDeadline reports whether a request that arrived at begin had less time than shortDeadline.
func hasShortDeadline(ctx context.Context, begin time.Time) bool {
	deadline, ok := ctx.Deadline()
	return ok && deadline.Sub(begin) < shortDeadline
}

// isOutage reports whether err, the failure of a check that arrived at begin, is the cluster's fault and not possibly the result of
// the caller's deadline or of overload, both of which a caller can bring about.
func (r *RateLimiter) isOutage(ctx context.Context, begin time.Time, err error) bool {
	timedOut := errors.Is(err, context.DeadlineExceeded)
	if r.isOverload(err) {
		return false
	}
	parentUnreachable := errors.Is(err, region.ErrParentUnreachable) && !timedOut
	return !hasShortDeadline(ctx, begin) || r.leaderUnreachable.Load() || parentUnreachable || errors.Is(err, transport.ErrNoSpace)
}

// isOverload reports whether a check has failed with err because the cluster is too busy.
func (r *RateLimiter) isOverload(err error) bool {
	timedOut := errors.Is(err, context.DeadlineExceeded)
	return errors.Is(err, transport.ErrOverloaded) || timedOut && r.dispatcher.gate.Overloaded() && r.dispatcher.knowsLeader()
}

// watchLeader keeps leaderUnreachable up to date until ctx ends. During an outage a probe is nearly always in flight, so the end of
// the outage is noticed at once.
func (r *RateLimiter) watchLeader(ctx context.Context) {
	for {
		reachable := r.dispatcher.probeLeader(ctx)
		if ctx.Err() != nil {
			return
		}
		r.leaderUnreachable.Store(!reachable)
		wait := probeInterval
		if !reachable {
			wait = retryDelay
		}
		select {
		case <-ctx.Done():
			return
		case <-time.After(wait):
		}
	}
}

// probeLeader reports whether a leader that still has its quorum responds within probeTimeout. The probe is a Peek without a policy.
// It takes the same path as a renewal, so overload does not delay it. It writes nothing to the log,
// and the leader responds with NOT_FOUND after a read barrier.
func (d *dispatcher) probeLeader(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout+responseMargin)
	defer cancel()
	c, err := newCall(ctx, &throttlekitv1.PeekRequest{})
	if err == nil {
		urgent := *c.operation
		urgent.priority = admission.High
		c.operation = &urgent
		err = d.dispatchInCluster(ctx, c)
	}
	code := status.Code(publicStatus(err, d.log))
	return code != codes.Unavailable && code != codes.DeadlineExceeded
}

// knowsLeader reports whether Raft currently knows a leader.
func (d *dispatcher) knowsLeader() bool {
	_, ok := d.node.Leader()
	return ok
}

// callerStatus is like publicStatus, but takes into account the deadline of the request, which
// arrived at begin. Clients apply their own fail mode on UNAVAILABLE, so a request that times out
// while there is a leader gets DEADLINE_EXCEEDED instead, with the same details, if its deadline was
// short or the node is overloaded. A caller can bring about both.
func (d *dispatcher) callerStatus(ctx context.Context, begin time.Time, err error) error {
	public := publicStatus(err, d.log)
	if !errors.Is(err, context.DeadlineExceeded) || !d.knowsLeader() || !hasShortDeadline(ctx, begin) && !d.gate.Overloaded() {
		return public
	}
	timedOut := status.Convert(public).Proto()
	timedOut.Code = int32(codes.DeadlineExceeded)
	return status.ErrorProto(timedOut)
}
