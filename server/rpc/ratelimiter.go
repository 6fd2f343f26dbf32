package rpc

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/strategy"
	"github.com/tkcoord/tkcoord/internal/wire"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/transport"
)

// RateLimiter serves throttlekit.v1.RateLimiter.
type RateLimiter struct {
	throttlekitv1.UnimplementedRateLimiterServer
	dispatcher *dispatcher
	charges    *Charges
	recorder   *Recorder
}

// dispatchPublic dispatches a throttlekit.v1 request and returns its response. Errors are converted
// to the statuses that the ThrottleKit contract specifies.
func dispatchPublic[Response proto.Message](ctx context.Context, d *dispatcher, req proto.Message) (none Response, err error) {
	begin := time.Now()
	c, err := newCall(ctx, req)
	if err == nil {
		d.confine(c, callerIn(ctx))
		err = d.dispatch(ctx, c)
	}
	if err != nil {
		return none, d.callerStatus(ctx, begin, err)
	}
	return c.res.(Response), nil
}

// publicStatus converts err to a status error for clients of throttlekit.v1. In that contract,
// UNAVAILABLE is the only code that blames the service and not the request, so it is used whenever
// the cluster could not decide; but see dispatcher.callerStatus.
func publicStatus(err error, log *slog.Logger) error {
	for _, u := range []struct {
		err    error
		reason string
	}{
		{transport.ErrOutcomeUnknown, reason.OutcomeUnknown},
		{transport.ErrNotLeader, reason.NotLeader},
		{transport.ErrNotProposed, reason.NotLeader},
		{transport.ErrNoSpace, reason.NoSpace},
		{decide.ErrDeadlineTooShort, reason.DeadlineTooShort},
		{errNoLink, reason.Forward},
		{region.ErrParentUnreachable, reason.ParentUnreachable},
	} {
		if errors.Is(err, u.err) {
			return wire.Error(codes.Unavailable, err.Error(), u.reason, nil)
		}
	}
	return toStatus(err, "", log)
}

// Forecast returns how much a key could spend now, and when more becomes available.
func (r *RateLimiter) Forecast(ctx context.Context, req *throttlekitv1.ForecastRequest) (*throttlekitv1.ForecastResponse, error) {
	return dispatchPublic[*throttlekitv1.ForecastResponse](ctx, r.dispatcher, req)
}

func readForecast(m *fsm.Machine, req *throttlekitv1.ForecastRequest, now clock.Millis) (*throttlekitv1.ForecastResponse, error) {
	cost := wire.Cost(req.GetCost())
	if cost > strategy.MaxCost {
		return nil, &fsm.FieldError{Field: "cost", Value: fmt.Sprint(cost), Want: fmt.Sprintf("1 to %d", int64(strategy.MaxCost))}
	}
	key, requested := resolveKey(m, &tkcoordv1.GetKeyRequest{Policy: req.GetPolicy(), Key: req.GetKey(), Plan: req.GetPlan()})
	f, err := m.Forecast(req.GetPolicy(), key, cost, requested, now)
	return &throttlekitv1.ForecastResponse{Forecast: wire.ForecastToProto(f)}, err
}
