package rpc

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/internal/wire"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/transport"
)

// A FailMode determines the response of Check and CheckMany when the cluster cannot decide, because
// the leader is unreachable or does not respond. A check that merely exceeded its own short
// deadline, or that timed out under overload, is denied in both modes.
type FailMode string

const (
	// FailClosed denies such checks, so that no limit is ever exceeded.
	FailClosed FailMode = "closed"
	// FailOpen allows such checks, so limits are not enforced during an outage. Checks of policies
	// with failOpen: false, and of keys that this node knows to be blocked, are still denied.
	FailOpen FailMode = "open"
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

// Diagnose implements decide.Cluster.
func (r *chargeRoute) Diagnose(ctx context.Context, begin time.Time, decisions int, err error) decide.Cause {
	public := publicStatus(err, r.log)
	switch status.Code(public) {
	case codes.NotFound, codes.Unimplemented, codes.InvalidArgument, codes.PermissionDenied, codes.Unauthenticated:
		return decide.Refusal
	}
	if why := reason.Of(public); why == reason.Exhausted || why == reason.Overloaded || errors.Is(ctx.Err(), context.Canceled) {
		return decide.Refusal
	}
	isOutage := r.isOutage(ctx, begin, err)
	if isOutage || !r.knowsLeader() { // A caller's deadline alone must not count a check as undecided.
		r.countUndecided(decisions)
	}
	r.log.Debug("the cluster has not decided a check", "outage", isOutage, "err", err)
	switch {
	case isOutage:
		return decide.Outage
	case r.isOverload(err):
		return decide.Overload
	}
	return decide.NoAnswer
}

// isOutage reports whether err, the failure of a check that arrived at begin, is the cluster's fault and not possibly the result of
// the caller's deadline or of overload, both of which a caller can bring about.
func (r *chargeRoute) isOutage(ctx context.Context, begin time.Time, err error) bool {
	timedOut := errors.Is(err, context.DeadlineExceeded)
	if r.isOverload(err) || errors.Is(err, decide.ErrDeadlineTooShort) {
		return false
	}
	parentUnreachable := errors.Is(err, region.ErrParentUnreachable) && !timedOut
	leaderUnreachable := r.leaderUnreachedSince.Load() != nil
	return !hasShortDeadline(ctx, begin) || leaderUnreachable || parentUnreachable || errors.Is(err, transport.ErrNoSpace)
}

// isOverload reports whether a check has failed with err because the cluster is too busy.
func (r *chargeRoute) isOverload(err error) bool {
	timedOut := errors.Is(err, context.DeadlineExceeded)
	return errors.Is(err, transport.ErrOverloaded) || timedOut && r.gate.Overloaded() && r.knowsLeader()
}

// probeLeader reports whether a leader that still has its quorum responds within probeTimeout. The probe is a Peek without a policy.
// It takes the same path as a renewal, so overload does not delay it. It writes nothing to the log,
// and the leader responds with NOT_FOUND after a read barrier.
func (d *dispatcher) probeLeader(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout+responseMargin)
	defer cancel()
	c := newChargeCall(&decide.Request{
		Charge: wire.PeekCommand(&throttlekitv1.PeekRequest{}),
		Caller: decide.Caller{Method: throttlekitv1.RateLimiter_Peek_FullMethodName},
	})
	urgent := *c.operation
	urgent.priority = admission.High
	c.operation = &urgent
	code := status.Code(publicStatus(d.dispatchUntilDecided(ctx, c), d.log))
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
