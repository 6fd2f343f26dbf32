package rpc

import (
	"context"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/wire"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
)

// Charges serves tkcoord.v1.Charges.
type Charges struct {
	tkcoordv1.UnimplementedChargesServer
	*backend
}

// Charge decides a request; see charge.proto.
func (s *Charges) Charge(ctx context.Context, req *tkcoordv1.ChargeRequest) (*tkcoordv1.ChargeResponse, error) {
	if err := s.router.CheckClusterID(req.ClusterId); err != nil {
		return nil, err
	}
	charge, err := wire.ChargeFromProto(req)
	if err != nil {
		return nil, rpcerr.Public(err, s.log)
	}
	r := &decide.Request{Charge: charge, Once: decide.Once{Key: req.IdempotencyKey}}
	if !req.Strict {
		r.Credits = decide.EarnedCredits
	}
	res, err := s.serveCharge(ctx, tkcoordv1.Charges_Charge_FullMethodName, r, true)
	if err != nil {
		return nil, err
	}
	return s.chargeResponse(&r.Charge, &res), nil
}

// Settle ends a reservation with the real costs.
func (s *Charges) Settle(ctx context.Context, req *tkcoordv1.SettleRequest) (*tkcoordv1.SettleResponse, error) {
	return s.services.Settle(ctx, req)
}

// serveCharge authorizes and decides r, which is the request of a client's call of method. Unless isSelfPaced is true, the
// response waits for the delay of a leaky bucket. The error is a status error.
func (b *backend) serveCharge(ctx context.Context, method string, r *decide.Request, isSelfPaced bool) (decide.Result, error) {
	if err := b.guard.AuthorizeCharge(ctx, method, r); err != nil {
		return decide.Result{}, err
	}
	if isSelfPaced {
		return b.services.Decide(ctx, r)
	}
	return b.services.DecideAndPace(ctx, r)
}

// chargeResponse returns the response for a client whose charge has the result res.
func (b *backend) chargeResponse(charge *fsm.Charge, res *decide.Result) *tkcoordv1.ChargeResponse {
	response := wire.ChargeResponse(charge, res.Decisions, res.Reservation)
	response.ClockMs = int64(res.Clock)
	if charge.Mode != fsm.ModeEach {
		response.Policies = wire.TraitsOfParts(charge.Parts, b.catalog.TraitsOf)
	}
	return response
}
