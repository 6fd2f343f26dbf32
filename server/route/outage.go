package route

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
	"github.com/tkcoord/tkcoord/transport"
)

// A request with a short deadline can time out on a healthy cluster, so its failure is no evidence
// of an outage. If it could fail open, any client could switch its limit off. A node that fails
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
func (r *Router) Diagnose(ctx context.Context, begin time.Time, decisions int, err error) decide.Cause {
	if rpcerr.IsRefusal(ctx, rpcerr.Public(err, r.log)) {
		return decide.Refusal
	}
	isOutage := r.isOutage(ctx, begin, err)
	if isOutage || !r.KnowsLeader() { // A caller's deadline alone must not count a check as undecided.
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
func (r *Router) isOutage(ctx context.Context, begin time.Time, err error) bool {
	timedOut := errors.Is(err, context.DeadlineExceeded)
	if r.isOverload(err) || errors.Is(err, decide.ErrDeadlineTooShort) {
		return false
	}
	parentUnreachable := errors.Is(err, region.ErrParentUnreachable) && !timedOut
	leaderUnreachable := r.leaderUnreachedSince.Load() != nil
	isUnreachable := leaderUnreachable || parentUnreachable
	hasEvidence := isUnreachable || errors.Is(err, transport.ErrNoSpace) // No caller can bring these about.
	return hasEvidence || !hasShortDeadline(ctx, begin)
}

// isOverload reports whether a check has failed with err because the cluster is too busy.
func (r *Router) isOverload(err error) bool {
	if errors.Is(err, transport.ErrOverloaded) {
		return true
	}
	return r.gate.Overloaded() && r.hasTimedOutAtLeader(err)
}

// hasTimedOutAtLeader reports whether err is a timeout although a leader is known. Without a leader, any timeout is the cluster's fault.
func (r *Router) hasTimedOutAtLeader(err error) bool {
	return errors.Is(err, context.DeadlineExceeded) && r.KnowsLeader()
}

// probeLeader reports whether a leader that still has its quorum responds within probeTimeout. The probe is a Peek without a policy.
// It takes the same path as a renewal, so overload does not delay it. It writes nothing to the log,
// and the leader responds with NOT_FOUND after a read barrier.
func (r *Router) probeLeader(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout+responseMargin)
	defer cancel()
	c := newChargeCall(&decide.Request{
		Charge: wire.PeekCommand(&throttlekitv1.PeekRequest{}),
		Caller: decide.Caller{Method: throttlekitv1.RateLimiter_Peek_FullMethodName},
	})
	c.priority = admission.High
	code := status.Code(rpcerr.Public(r.dispatchUntilDecided(ctx, &c.Call), r.log))
	return code != codes.Unavailable && code != codes.DeadlineExceeded
}

// KnowsLeader reports whether Raft currently knows a leader.
func (r *Router) KnowsLeader() bool {
	_, ok := r.node.Leader()
	return ok
}

// CallerStatus is like rpcerr.Public, but takes into account the deadline of the request, which
// arrived at begin. Clients apply their own fail mode on UNAVAILABLE, so a request that times out
// while there is a leader gets DEADLINE_EXCEEDED instead, with the same details, if its deadline was
// short or the node is overloaded. A caller can bring about both.
func (r *Router) CallerStatus(ctx context.Context, begin time.Time, err error) error {
	public := rpcerr.Public(err, r.log)
	if !r.hasTimedOutAtLeader(err) {
		return public
	}
	if mayBeCallersFault := hasShortDeadline(ctx, begin) || r.gate.Overloaded(); !mayBeCallersFault {
		return public
	}
	timedOut := status.Convert(public).Proto()
	timedOut.Code = int32(codes.DeadlineExceeded)
	return status.ErrorProto(timedOut)
}
