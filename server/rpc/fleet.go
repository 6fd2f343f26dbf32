package rpc

import (
	"context"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/strategy"
	"github.com/tkcoord/tkcoord/transport"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Fleet serves throttlekit.v1.Fleet. An interceptor has checked that the caller
// may use it.
type Fleet struct {
	throttlekitv1.UnimplementedFleetServer
	door *door
}

// Reserve gives up to wants units of a budget away for the rest of the window.
func (f *Fleet) Reserve(ctx context.Context, req *throttlekitv1.ReserveRequest) (*throttlekitv1.ReserveResponse, error) {
	if c := req.GetCaller(); c != nil {
		c.Domain = escrow.KeyOf(c.Domain)
	}
	return ask[*throttlekitv1.ReserveResponse](ctx, f.door, req)
}

func reserve(_ *door, req *throttlekitv1.ReserveRequest) (fsm.Command, error) {
	if req.GetAxis() == throttlekitv1.Axis_AXIS_CONCURRENCY {
		return nil, detailed(codes.Unimplemented, "fleet: the concurrency axis is not leasable; take slots with Admit",
			&errdetails.ErrorInfo{Reason: reason.Unsupported, Domain: reason.Domain})
	}
	key := req.GetCaller().GetDomain()
	if key == "" {
		key = req.GetPolicy()
	}
	cmd := &fsm.Reserve{Policy: req.GetPolicy(), Key: key, Wants: min(positive(req.GetWants()), strategy.MaxCost)}
	return cmd, nil
}

// reserved describes what was granted. Times are those of the cluster clock; an answer that
// is given again has new ones.
func reserved(_ *door, _ *throttlekitv1.ReserveRequest, a *transport.Applied) (*throttlekitv1.ReserveResponse, error) {
	r := a.Reserved
	left := int64(r.Window.End - a.Now)
	l := &throttlekitv1.Lease{
		Capacity: int64(r.Granted), SafeCapacity: int64(r.Granted), ExpiryMs: int64(r.Window.End),
		RefreshIntervalMs: max(1, left), Limit: int64(r.Limit),
	}
	if r.Granted == 0 {
		l.RetryAfterMs = max(0, left)
	}
	return &throttlekitv1.ReserveResponse{Lease: l}, nil
}

// errNoFleet is the answer while no policy is federated: the service is not there.
var errNoFleet = status.Error(codes.Unimplemented, "unknown service "+throttlekitv1.Fleet_ServiceDesc.ServiceName)
