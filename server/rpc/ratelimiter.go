package rpc

import (
	"context"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/server/monitor"
	"github.com/tkcoord/tkcoord/server/route"
)

// RateLimiter serves throttlekit.v1.RateLimiter.
type RateLimiter struct {
	throttlekitv1.UnimplementedRateLimiterServer
	*backend
}

// Forecast returns how much a key could spend now, and when more becomes available.
func (r *RateLimiter) Forecast(ctx context.Context, req *throttlekitv1.ForecastRequest) (*throttlekitv1.ForecastResponse, error) {
	return route.Dispatch(ctx, r.router, route.Forecast, req)
}

// Admit acquires a concurrency slot and, if the policy also has a rate limit, one unit of that
// rate. It takes both or neither. The request's cost, hold and value fields are ignored.
func (r *RateLimiter) Admit(ctx context.Context, req *throttlekitv1.AdmitRequest) (*throttlekitv1.AdmitResponse, error) {
	begin := time.Now()
	req.Key = escrow.KeyOf(req.Key)
	res, err := route.Dispatch(ctx, r.router, route.Admit, req)
	if e := r.catalog.Lookup(req.GetPolicy()); e != nil && err == nil {
		r.recorder.Admission(ctx, monitor.Admission{
			Policy: e.Name, Strategy: string(e.ContractStrategy()), Key: req.GetKey(), Cost: 1,
			Decision: wire.DecisionFromProto(res.Decision), Lane: monitor.LaneOf(res.BindingAxis), Took: time.Since(begin),
		})
	}
	return res, err
}

// Release frees a slot. Releasing a malformed lease ID succeeds and has no effect.
func (r *RateLimiter) Release(ctx context.Context, req *throttlekitv1.ReleaseRequest) (*throttlekitv1.ReleaseResponse, error) {
	if !wire.ValidLeaseID(req.GetLeaseId()) {
		return &throttlekitv1.ReleaseResponse{}, nil
	}
	return route.Dispatch(ctx, r.router, route.Release, req)
}

// Heartbeat renews slots for fsm.SlotTTL.
func (r *RateLimiter) Heartbeat(ctx context.Context, req *throttlekitv1.HeartbeatRequest) (*throttlekitv1.HeartbeatResponse, error) {
	return route.Dispatch(ctx, r.router, route.Heartbeat, req)
}
