package service

import (
	"context"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
	"github.com/tkcoord/tkcoord/server/route"
)

// changeReservationCancel is the Change.Action of Keys.CancelReservation.
const changeReservationCancel = "key reservation cancel"

// ListReservations returns a page of reservations from a scan of the leader's state.
func (k *Keys) ListReservations(ctx context.Context, req *tkcoordv1.ListReservationsRequest) (*tkcoordv1.ListReservationsResponse, error) {
	return scanKeys(ctx, k, req, tkcoordv1.KeysClient.ListReservations, func(v *fsm.View) (*tkcoordv1.ListReservationsResponse, error) {
		page, more, err := v.ListReservations(wire.ReservationQueryFromProto(req))
		return wire.ListReservationsResponse(page, more), err
	})
}

// CancelReservation settles the estimates of any caller's reservation for 0.
func (k *Keys) CancelReservation(
	ctx context.Context, req *tkcoordv1.CancelReservationRequest,
) (*tkcoordv1.CancelReservationResponse, error) {
	if err := (&fsm.CancelReservation{ID: req.Id}).Validate(); err != nil {
		return nil, rpcerr.Public(err, k.log)
	}
	return changeKeys(ctx, k, route.CancelReservation, req)
}
