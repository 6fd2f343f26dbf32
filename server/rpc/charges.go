package rpc

import (
	"context"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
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
	r, err := requestOf(req)
	if err != nil {
		return nil, rpcerr.Public(err, s.log)
	}
	if err := s.guard.AuthorizeCharge(ctx, tkcoordv1.Charges_Charge_FullMethodName, r); err != nil {
		return nil, err
	}
	res, err := s.services.Decide(ctx, r)
	if err != nil {
		return nil, err
	}
	return s.chargeResponse(&r.Charge, &res), nil
}

// Undo gives back what a request was charged; see charge.proto.
func (s *Charges) Undo(ctx context.Context, req *tkcoordv1.UndoRequest) (*tkcoordv1.UndoResponse, error) {
	if err := s.router.CheckClusterID(req.ClusterId); err != nil {
		return nil, err
	}
	r, err := requestOf(req.Charge)
	if err != nil {
		return nil, rpcerr.Public(err, s.log)
	}
	r.Once.Batch, r.Once.Position = req.Batch, req.Position
	if err := s.guard.AuthorizeCharge(ctx, tkcoordv1.Charges_Undo_FullMethodName, r); err != nil {
		return nil, err
	}
	res, err := s.services.Undo(ctx, r)
	if err != nil {
		return nil, err
	}
	return wire.UndoResponse(res.Undone), nil
}

// requestOf converts req, which may be nil.
func requestOf(req *tkcoordv1.ChargeRequest) (*decide.Request, error) {
	charge, err := wire.ChargeFromProto(req)
	if err != nil {
		return nil, err
	}
	r := &decide.Request{Charge: charge, Once: decide.Once{Key: req.IdempotencyKey}, Waiting: waitOptionsOf(req)}
	r.CallerMayFailOpen = req.MayFailOpen
	if req.RequestId != "" && req.IdempotencyKey != "" {
		return nil, incoming.ErrTwoIdentifiers
	}
	if req.RequestId != "" {
		r.SetRequestID(req.RequestId, req.FirstAttempt)
	}
	if !req.Strict {
		r.Credits = decide.EarnedCredits
	}
	return r, nil
}

// Settle ends a reservation with the real costs.
func (s *Charges) Settle(ctx context.Context, req *tkcoordv1.SettleRequest) (*tkcoordv1.SettleResponse, error) {
	return s.services.Settle(ctx, req)
}

// RenewPermits extends the permits of a reservation.
func (s *Charges) RenewPermits(ctx context.Context, req *tkcoordv1.RenewPermitsRequest) (*tkcoordv1.RenewPermitsResponse, error) {
	return s.services.RenewPermits(ctx, req)
}

func waitOptionsOf(req *tkcoordv1.ChargeRequest) decide.WaitOptions {
	return decide.WaitOptions{WaitMs: req.WaitMs, PollMs: req.PollMs, Arrival: req.ArrivalUs}
}

// chargeResponse returns the response for a client whose charge has the result res.
func (b *backend) chargeResponse(charge *fsm.Charge, res *decide.Result) *tkcoordv1.ChargeResponse {
	for i := range res.Decisions { // Only an incurred cost can still have a delay, and its work is already done.
		res.Decisions[i].Delay = 0
	}
	response := wire.ChargeResponse(charge, res.Decisions, res.Reservation)
	response.ClockMs, response.Wait = int64(res.Clock), res.WaitStatus
	if charge.Mode != fsm.ModeEach {
		response.Policies = wire.TraitsOfParts(charge.Parts, b.catalog.TraitsOf)
	}
	return response
}
