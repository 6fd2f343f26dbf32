package service

import (
	"cmp"
	"context"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
	"github.com/tkcoord/tkcoord/server/route"
)

// A FailMode determines the response to checks with decide.UseFailMode when the cluster cannot decide, because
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

// errUnauthorizedCharge is the error for a bug in a front end, whose clients could charge any policy.
var errUnauthorizedCharge = status.Error(codes.Internal, "the front end has not passed the charge through the guard")

// Decide decides a charge that package guard has authorized. The error and Result.Failure are status errors.
func (s *Services) Decide(ctx context.Context, r *decide.Request) (decide.Result, error) {
	if !r.Caller.IsAuthorized {
		return decide.Result{}, errUnauthorizedCharge
	}
	if r.Reservation != nil {
		if err := r.Reservation.CheckRenewable(); err != nil {
			return decide.Result{}, rpcerr.Public(err, s.cfg.Log)
		}
	}
	begin := time.Now()
	res, err := s.decider.Decide(ctx, r)
	switch {
	case err != nil && r.FailMode == decide.UseFailMode:
		return res, rpcerr.Public(err, s.cfg.Log)
	case err != nil:
		return res, s.router.CallerStatus(ctx, begin, err)
	case res.Failure != nil:
		res.Failure = rpcerr.Public(res.Failure, s.cfg.Log)
	}
	incoming.SendIndex(ctx, res.Index, res.Clock)
	return res, nil
}

// Undo undoes a charge that package guard has authorized for Charges.Undo. The error is a status error.
func (s *Services) Undo(ctx context.Context, r *decide.Request) (decide.Result, error) {
	if !r.Caller.IsAuthorized {
		return decide.Result{}, errUnauthorizedCharge
	}
	res, err := s.decider.Undo(ctx, r)
	return res, rpcerr.Public(err, s.cfg.Log)
}

// DecideAndPace is like Decide, but returns only after the delay with which a leaky bucket has admitted the request. It is for
// the requests with decide.Request.ChargesInAdvance whose clients would otherwise proceed at once.
func (s *Services) DecideAndPace(ctx context.Context, r *decide.Request) (decide.Result, error) {
	s.boundDelay(ctx, r)
	res, err := s.Decide(ctx, r)
	if err == nil {
		err = s.delayResponse(ctx, r, &res)
	}
	return res, err
}

// boundDelay lowers r.MaxDelay for a request whose response may be held. The bound makes a policy
// deny a request whose turn would come after the call's deadline. Such a request must not be
// charged: it would lengthen the queue without being served, and under steady load no request would
// be served at all.
//
// A request with an idempotency key gets no bound, because its retries must be the same command. If
// its deadline passes, a retry waits for the rest of the delay.
func (s *Services) boundDelay(ctx context.Context, r *decide.Request) {
	deadline, ok := ctx.Deadline()
	if !ok || r.Once.Key != "" {
		return
	}
	timeLeft := time.Until(deadline).Milliseconds()
	for i := range r.Parts {
		e := s.catalog.Lookup(r.Parts[i].Policy)
		if e == nil {
			continue
		}
		if bound := e.MaxDelayWithin(timeLeft); bound > 0 {
			r.MaxDelay = min(bound, cmp.Or(r.MaxDelay, bound))
		}
	}
}

// delayResponse waits for the longest delay in res, the result of r, and then sets all its delays to
// 0. It returns a status error if the call ends or the node shuts down first.
func (s *Services) delayResponse(ctx context.Context, r *decide.Request, res *decide.Result) error {
	var ms int64
	for i := range res.Decisions {
		ms, res.Decisions[i].Delay = max(ms, int64(res.Decisions[i].Delay)), 0
	}
	if ms > 0 && r.Once.Key != "" { // The response may be that of an earlier attempt.
		ms -= max(0, int64(s.node.ClusterTime()-res.Clock))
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
		return status.Error(codes.Unavailable, rpcerr.ErrNotServing.Error())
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

// Settle ends a reservation with the real costs.
func (s *Services) Settle(ctx context.Context, req *tkcoordv1.SettleRequest) (*tkcoordv1.SettleResponse, error) {
	if _, err := wire.SettleCommand(req); err != nil {
		return nil, rpcerr.Public(err, s.cfg.Log)
	}
	return route.Dispatch(ctx, s.router, route.Settle, req)
}

// RenewPermits extends the permits of a reservation.
func (s *Services) RenewPermits(ctx context.Context, req *tkcoordv1.RenewPermitsRequest) (*tkcoordv1.RenewPermitsResponse, error) {
	return route.Dispatch(ctx, s.router, route.RenewPermits, req)
}
