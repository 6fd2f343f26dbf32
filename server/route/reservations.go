package route

import (
	"context"
	"errors"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/transport"
)

// These are the operations on reservations. A reservation itself is a charge.
var (
	Settle = define(22, tkcoordv1.Charges_Settle_FullMethodName, &Operation[*tkcoordv1.SettleRequest, *tkcoordv1.SettleResponse]{
		toCommand: settleCommand, toResponse: settleResponse,
		dispatchInRegion: dispatchByReservation[*tkcoordv1.SettleRequest, *tkcoordv1.SettleResponse],
		prepare:          setReservationOwner[*tkcoordv1.SettleRequest],
		countKeys:        func(req *tkcoordv1.SettleRequest) int { return len(req.Costs) },
		endsDenials:      (*tkcoordv1.SettleResponse).GetLate, // A late settlement is like a refund.
	})
	RenewPermits = define(25, tkcoordv1.Charges_RenewPermits_FullMethodName,
		&Operation[*tkcoordv1.RenewPermitsRequest, *tkcoordv1.RenewPermitsResponse]{
			toCommand: renewPermitsCommand, toResponse: renewPermitsResponse,
			dispatchInRegion: dispatchByReservation[*tkcoordv1.RenewPermitsRequest, *tkcoordv1.RenewPermitsResponse],
			prepare:          setReservationOwner[*tkcoordv1.RenewPermitsRequest],
		})
	CancelReservation = define(24, tkcoordv1.Keys_CancelReservation_FullMethodName,
		&Operation[*tkcoordv1.CancelReservationRequest, *tkcoordv1.CancelReservationResponse]{
			toCommand: cancelCommand, toResponse: cancelResponse,
		})
)

func setReservationOwner[Q any](c *Call, from *incoming.Call, _ Q) {
	c.reservationOwner = incoming.CallerScope(from.Caller)
}

// SettleForEnvoy executes the settlement of one of Envoy's reservations, wherever that is. It waits for a leader until ctx ends.
func (r *Router) SettleForEnvoy(ctx context.Context, cmd *fsm.Settle) error {
	whole := &Call{owner: bound.Owner(cmd.Owner), reservationOwner: []byte(cmd.Owner)}
	c := Settle.newCallFor(whole, &tkcoordv1.SettleRequest{Id: cmd.ID, Costs: cmd.Costs})
	return c.dispatch(incoming.WithCaller(ctx, nil), r)
}

func settleCommand(r *Router, c *Call, req *tkcoordv1.SettleRequest) (fsm.Command, error) {
	cmd, err := wire.SettleCommand(req)
	if err != nil {
		return nil, err
	}
	cmd.Owner = string(c.reservationOwner)
	c.freedKeys = r.queues.FindReservedKeys(req.Id)
	return cmd, nil
}

func settleResponse(_ *Router, _ *tkcoordv1.SettleRequest, a *transport.Applied) (*tkcoordv1.SettleResponse, error) {
	return wire.SettleResponse(&a.Result), nil
}

// A reservationRequest names a reservation by its ID.
type reservationRequest interface {
	proto.Message
	GetId() string
}

// dispatchByReservation is like MessageCall.dispatchByPolicy, but sends c to the cluster that has the reservation, which its ID names.
func dispatchByReservation[Q reservationRequest, R proto.Message](ctx context.Context, r *Router, c *MessageCall[Q, R]) error {
	err := fsm.ErrForward
	if !fsm.IsForeignReservation(c.In.GetId(), r.node.Replica().Notice().ClusterID) {
		err = c.dispatchInCluster(ctx, r)
	}
	if errors.Is(err, fsm.ErrForward) {
		return c.forwardToParent(ctx, r)
	}
	return err
}

func renewPermitsCommand(_ *Router, c *Call, req *tkcoordv1.RenewPermitsRequest) (fsm.Command, error) {
	cmd, err := wire.RenewPermitsCommand(req)
	if err != nil {
		return nil, err
	}
	cmd.Owner = string(c.reservationOwner)
	return cmd, nil
}

func renewPermitsResponse(_ *Router, _ *tkcoordv1.RenewPermitsRequest, a *transport.Applied) (*tkcoordv1.RenewPermitsResponse, error) {
	return wire.RenewPermitsResponse(&a.Result), nil
}

func cancelCommand(r *Router, c *Call, req *tkcoordv1.CancelReservationRequest) (fsm.Command, error) {
	cmd := &fsm.CancelReservation{ID: req.Id}
	if err := cmd.Validate(); err != nil {
		return nil, err
	}
	return cmd, r.prepareCancellation(c, cmd.ID)
}

func cancelResponse(
	_ *Router, _ *tkcoordv1.CancelReservationRequest, a *transport.Applied,
) (*tkcoordv1.CancelReservationResponse, error) {
	return &tkcoordv1.CancelReservationResponse{Settlement: wire.SettleResponse(&a.Result)}, nil
}
