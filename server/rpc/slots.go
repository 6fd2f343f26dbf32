package rpc

import (
	"context"
	"crypto/rand"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/wire"
	"github.com/tkcoord/tkcoord/server/monitor"
	"github.com/tkcoord/tkcoord/transport"
)

// Admit acquires a concurrency slot and, if the policy also has a rate limit, one unit of that
// rate. It takes both or neither. The request's cost, hold and value fields are ignored.
func (r *RateLimiter) Admit(ctx context.Context, req *throttlekitv1.AdmitRequest) (*throttlekitv1.AdmitResponse, error) {
	begin := time.Now()
	req.Key = escrow.KeyOf(req.Key)
	res, err := dispatchPublic[*throttlekitv1.AdmitResponse](ctx, r.dispatcher, req)
	if e := r.dispatcher.catalog.find(req.GetPolicy()); e != nil && err == nil {
		r.recorder.Admission(ctx, monitor.Admission{
			Policy: e.Name, Strategy: string(e.ContractStrategy()), Key: req.GetKey(), Cost: 1,
			Decision: wire.DecisionFromProto(res.Decision), Lane: monitor.LaneOf(res.BindingAxis), Took: time.Since(begin),
		})
		if res.Decision.GetAllowed() {
			r.dispatcher.decider.SampleConcurrency(e.Name)
		}
	}
	return res, err
}

func admitCommand(_ *dispatcher, req *throttlekitv1.AdmitRequest) (fsm.Command, error) {
	cmd := wire.AdmitCommand(req)
	_, _ = rand.Read(cmd.Nonce[:]) // Read never fails.
	return cmd, nil
}

func admitResponse(_ *dispatcher, _ *throttlekitv1.AdmitRequest, a *transport.Applied) (*throttlekitv1.AdmitResponse, error) {
	return wire.AdmitResponse(&a.Result), nil
}

// Release frees a slot. Releasing a malformed lease ID succeeds and has no effect.
func (r *RateLimiter) Release(ctx context.Context, req *throttlekitv1.ReleaseRequest) (*throttlekitv1.ReleaseResponse, error) {
	if !wire.ValidLeaseID(req.GetLeaseId()) {
		return &throttlekitv1.ReleaseResponse{}, nil
	}
	return dispatchPublic[*throttlekitv1.ReleaseResponse](ctx, r.dispatcher, req)
}

func releaseCommand(_ *dispatcher, req *throttlekitv1.ReleaseRequest) (fsm.Command, error) {
	return wire.ReleaseCommand(req), nil
}

func releaseResponse(*dispatcher, *throttlekitv1.ReleaseRequest, *transport.Applied) (*throttlekitv1.ReleaseResponse, error) {
	return &throttlekitv1.ReleaseResponse{}, nil
}

// Heartbeat renews slots for fsm.SlotTTL.
func (r *RateLimiter) Heartbeat(ctx context.Context, req *throttlekitv1.HeartbeatRequest) (*throttlekitv1.HeartbeatResponse, error) {
	return dispatchPublic[*throttlekitv1.HeartbeatResponse](ctx, r.dispatcher, req)
}

func heartbeatCommand(_ *dispatcher, req *throttlekitv1.HeartbeatRequest) (fsm.Command, error) {
	return wire.HeartbeatCommand(req)
}

func heartbeatResponse(_ *dispatcher, req *throttlekitv1.HeartbeatRequest, a *transport.Applied) (*throttlekitv1.HeartbeatResponse, error) {
	return wire.HeartbeatResponse(req, &a.Result), nil
}
