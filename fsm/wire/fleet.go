package wire

import (
	"google.golang.org/grpc/codes"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// ReserveCommand converts a request of Fleet.Reserve. The key is the caller's domain or, if the
// domain is empty, the name of the policy.
func ReserveCommand(req *throttlekitv1.ReserveRequest) (*fsm.FleetLease, error) {
	if req.GetAxis() == throttlekitv1.Axis_AXIS_CONCURRENCY {
		return nil, Error(codes.Unimplemented, "fleet: the concurrency axis is not leasable; take slots with Admit",
			reason.Unsupported, nil)
	}
	key := req.GetCaller().GetDomain()
	if key == "" {
		key = req.GetPolicy()
	}
	cmd := &fsm.FleetLease{Policy: req.GetPolicy(), Key: key, Wants: min(Cost(req.GetWants()), strategy.MaxCost)}
	return cmd, nil
}

// ReserveResponse converts the result of an [fsm.FleetLease]. The lease's durations are computed from
// the current cluster clock, so they differ when the response is repeated for the same idempotency
// key.
func ReserveResponse(a Applied) *throttlekitv1.ReserveResponse {
	r := a.FleetGrant
	left := int64(r.Window.End - a.Now)
	l := &throttlekitv1.Lease{
		Capacity: int64(r.Granted), SafeCapacity: int64(r.Granted), ExpiryMs: int64(r.Window.End),
		RefreshIntervalMs: max(1, left), Limit: int64(r.Limit),
	}
	if r.Granted == 0 {
		l.RetryAfterMs = max(0, left)
	}
	return &throttlekitv1.ReserveResponse{Lease: l}
}
