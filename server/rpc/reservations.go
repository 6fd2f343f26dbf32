package rpc

import (
	"context"
	"crypto/rand"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/api/wire"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport"
)

// Reservations serves tkcoord.v1.Reservations. The log of the cluster that owns a policy decides every
// call, so neither the cache of denials, nor the node's tier, nor its fail mode applies.
type Reservations struct {
	tkcoordv1.UnimplementedReservationsServer
	dispatcher *dispatcher
	recorder   *Recorder
}

// Reserve sets the estimated costs of all parts aside, or of none.
func (r *Reservations) Reserve(ctx context.Context, req *tkcoordv1.ReserveRequest) (*tkcoordv1.ReserveResponse, error) {
	begin, d := time.Now(), r.dispatcher
	for _, p := range req.Parts {
		p.Key = escrow.KeyOf(p.Key)
	}
	cmd, err := wire.ReservationCommand(req)
	if err != nil {
		return nil, publicStatus(err, d.log)
	}
	res, err := dispatchPublic[*tkcoordv1.ReserveResponse](ctx, d, req)
	if err != nil {
		return nil, err
	}
	decision, err := wire.ReservationDecision(res, len(req.Parts))
	if err != nil {
		return nil, publicStatus(err, d.log)
	}
	r.recorder.StackDecision(ctx, d.catalog.resolveCurrentParts(cmd.AsStack()), decision, time.Since(begin))
	return res, nil
}

// Settle ends a reservation with the real costs.
func (r *Reservations) Settle(ctx context.Context, req *tkcoordv1.SettleRequest) (*tkcoordv1.SettleResponse, error) {
	if _, isMixed := parseMixedID(req.Id); !isMixed {
		if _, err := wire.SettleCommand(req); err != nil {
			return nil, publicStatus(err, r.dispatcher.log)
		}
	}
	return dispatchPublic[*tkcoordv1.SettleResponse](ctx, r.dispatcher, req)
}

func reservationCommand(_ *dispatcher, req *tkcoordv1.ReserveRequest) (fsm.Command, error) {
	cmd, err := wire.ReservationCommand(req)
	if err != nil {
		return nil, err
	}
	_, _ = rand.Read(cmd.Nonce[:]) // Read never fails.
	return cmd, nil
}

func reservationResponse(_ *dispatcher, req *tkcoordv1.ReserveRequest, a *transport.Applied) (*tkcoordv1.ReserveResponse, error) {
	return wire.ReservationResponse(req, &a.Result)
}

func settleCommand(_ *dispatcher, req *tkcoordv1.SettleRequest) (fsm.Command, error) {
	return wire.SettleCommand(req)
}

func settleResponse(_ *dispatcher, _ *tkcoordv1.SettleRequest, a *transport.Applied) (*tkcoordv1.SettleResponse, error) {
	return wire.SettleResponse(&a.Result), nil
}

// completeReservationCommand sets the fields of a Reserve or a Settle that the request does not
// have. It does nothing to other commands.
func (c *call) completeReservationCommand(cmd fsm.Command) {
	switch cmd := cmd.(type) {
	case *fsm.Reserve:
		cmd.Owner = string(c.reservationOwner)
	case *fsm.Settle:
		cmd.Owner, cmd.DryRun = string(c.reservationOwner), c.dryRun
	}
}
