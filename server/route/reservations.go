package route

import (
	"context"
	"errors"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/internal/wire"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/transport"
)

// These are the operations on reservations. A reservation itself is a charge.
var (
	Settle = define(22, tkcoordv1.Charges_Settle_FullMethodName, &Operation[*tkcoordv1.SettleRequest, *tkcoordv1.SettleResponse]{
		toCommand: settleCommand, toResponse: settleResponse, dispatchInRegion: settleInRegion,
		prepare:     setReservationOwner[*tkcoordv1.SettleRequest],
		countKeys:   func(req *tkcoordv1.SettleRequest) int { return len(req.Costs) },
		endsDenials: (*tkcoordv1.SettleResponse).GetLate, // A late settlement is like a refund.
	})
	RenewPermits = define(29, tkcoordv1.Charges_RenewPermits_FullMethodName,
		&Operation[*tkcoordv1.RenewPermitsRequest, *tkcoordv1.RenewPermitsResponse]{
			toCommand: renewPermitsCommand, toResponse: renewPermitsResponse, dispatchInRegion: renewPermitsInRegion,
			prepare: setReservationOwner[*tkcoordv1.RenewPermitsRequest],
		})
	CancelReservation = define(24, tkcoordv1.Keys_CancelReservation_FullMethodName,
		&Operation[*tkcoordv1.CancelReservationRequest, *tkcoordv1.CancelReservationResponse]{
			toCommand: cancelCommand, toResponse: cancelResponse,
		})
	// resolveReservation is a step of a reservation, which needs the permission and the priority of a settlement.
	resolveReservation = define(25, tkcoordv1.Charges_Settle_FullMethodName,
		&Operation[*tkcoordv1.ResolveReservationRequest, *tkcoordv1.ResolveReservationResponse]{
			toCommand: resolveCommand, toResponse: resolveResponse,
		})
)

func setReservationOwner[Q any](c *Call, from *incoming.Call, _ Q) {
	c.reservationOwner = incoming.CallerScope(from.Caller)
}

// SettleForEnvoy executes the settlement of a hold wherever its reservation is. The ID may be a decide.MixedID. It waits for a
// leader until ctx ends.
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
	cmd.Owner, cmd.DryRun = string(c.reservationOwner), c.dryRun
	c.freedKeys = r.queues.findReservedKeys(req.Id)
	return cmd, nil
}

func settleResponse(_ *Router, _ *tkcoordv1.SettleRequest, a *transport.Applied) (*tkcoordv1.SettleResponse, error) {
	return wire.SettleResponse(&a.Result), nil
}

type settleCall = MessageCall[*tkcoordv1.SettleRequest, *tkcoordv1.SettleResponse]

// settleInRegion sends a settlement to the cluster that has the reservation, which its ID names.
func settleInRegion(ctx context.Context, r *Router, c *settleCall) error {
	if id, ok := decide.ParseMixedID(c.In.Id); ok {
		err := settleMixed(ctx, r, c, id)
		if err != nil && !decide.IsUndecided(err) {
			releaseMixedPermits(ctx, r, c, id)
		}
		return err
	}
	return c.dispatchByReservation(ctx, r, c.In.Id)
}

// dispatchByReservation is like dispatchByPolicy for a call that names a reservation of one cluster.
func (c *MessageCall[Q, R]) dispatchByReservation(ctx context.Context, r *Router, id string) error {
	err := fsm.ErrForward
	if !fsm.IsForeignReservation(id, r.node.Replica().Notice().ClusterID) {
		err = c.dispatchInCluster(ctx, r)
	}
	if errors.Is(err, fsm.ErrForward) {
		return c.forwardToParent(ctx, r)
	}
	return err
}

// settleMixed settles both reservations of a mixed request, and stores the response in c. The
// region's log tests its side first, so that a request that either cluster refuses changes no count.
// After any other failure, a retry completes the settlement.
func settleMixed(ctx context.Context, r *Router, c *settleCall, id decide.MixedID) error {
	costs := c.In.Costs
	if err := id.CheckCosts(costs); err != nil {
		return err
	}
	res := &tkcoordv1.SettleResponse{Repeated: true, Costs: make([]int64, id.Len())}
	for step, side := range [...]int{decide.RegionSide, decide.RootSide, decide.RegionSide} {
		req, indexes := &tkcoordv1.SettleRequest{Id: id.IDs[side], Costs: costs}, id.PartsOf(side)
		if len(costs) > 1 {
			req.Costs = make([]int64, len(indexes))
			for n, i := range indexes {
				req.Costs[n] = costs[i]
			}
		}
		if req.Id == "" { // Only shadow mode has allowed this side.
			continue
		}
		sub := c.op.newCallFor(&c.Call, req)
		sub.dryRun = step == 0
		if err := settleInRegion(ctx, r, sub); err != nil {
			return err
		}
		if settled := sub.Out; !sub.dryRun && len(settled.Costs) == len(indexes) {
			res.Repeated, res.Late = res.Repeated && settled.Repeated, res.Late || settled.Late
			res.Canceled = res.Canceled || settled.Canceled
			res.CorrectedPeriodEndMs = max(res.CorrectedPeriodEndMs, settled.CorrectedPeriodEndMs)
			for n, i := range indexes {
				res.Costs[i] = settled.Costs[n]
			}
		}
	}
	c.Out = res
	return nil
}

// releaseMixedPermits releases the permits of both sides after a refused settlement, which may not have reached them. A dry run does that.
func releaseMixedPermits(ctx context.Context, r *Router, c *settleCall, id decide.MixedID) {
	for side := range id.IDs {
		if id.HasPermits(side) {
			sub := c.op.newCallFor(&c.Call, &tkcoordv1.SettleRequest{Id: id.IDs[side], Costs: []int64{0}})
			sub.dryRun = true
			_ = sub.dispatchByReservation(ctx, r, sub.In.Id) // The caller gets the first refusal.
		}
	}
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

// renewPermitsInRegion sends a renewal to each cluster in which the reservation has permits.
func renewPermitsInRegion(
	ctx context.Context, r *Router, c *MessageCall[*tkcoordv1.RenewPermitsRequest, *tkcoordv1.RenewPermitsResponse],
) error {
	id, isMixed := decide.ParseMixedID(c.In.Id)
	if !isMixed {
		return c.dispatchByReservation(ctx, r, c.In.Id)
	}
	c.Out = new(tkcoordv1.RenewPermitsResponse)
	for _, side := range [...]int{decide.RegionSide, decide.RootSide} {
		if !id.HasPermits(side) {
			continue
		}
		sub := c.op.newCallFor(&c.Call, &tkcoordv1.RenewPermitsRequest{Id: id.IDs[side], TtlMs: c.In.TtlMs})
		if err := sub.dispatchByReservation(ctx, r, sub.In.Id); err != nil {
			return err
		}
		if c.Out.TtlMs == 0 || sub.Out.TtlMs < c.Out.TtlMs {
			c.Out = sub.Out
		}
		if c.Out.TtlMs == 0 {
			break
		}
	}
	return nil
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

func resolveCommand(_ *Router, _ *Call, req *tkcoordv1.ResolveReservationRequest) (fsm.Command, error) {
	return &fsm.ResolveReservation{ID: req.Id, Confirm: req.Confirm}, nil
}

func resolveResponse(*Router, *tkcoordv1.ResolveReservationRequest, *transport.Applied) (*tkcoordv1.ResolveReservationResponse, error) {
	return &tkcoordv1.ResolveReservationResponse{}, nil
}
