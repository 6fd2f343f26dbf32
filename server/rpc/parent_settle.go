package rpc

import (
	"context"
	"errors"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server/decide"
)

// settleCall returns a call for req on behalf of the caller of c.
func (c *call) settleCall(req *tkcoordv1.SettleRequest) *call {
	return &call{
		operation: operations[settleOperation], number: settleOperation, req: req, owner: c.owner, reservationOwner: c.reservationOwner,
	}
}

// settleInRegion implements dispatchInRegion for a Settle. The ID says which cluster has the
// reservation.
func (d *dispatcher) settleInRegion(ctx context.Context, c *call, req *tkcoordv1.SettleRequest) error {
	if id, ok := decide.ParseMixedID(req.Id); ok {
		return d.settleMixed(ctx, c, id, req.Costs)
	}
	err := fsm.ErrForward
	if !fsm.IsForeignReservation(req.Id, d.node.Replica().Notice().ClusterID) {
		err = d.dispatchInCluster(ctx, c)
	}
	if errors.Is(err, fsm.ErrForward) {
		return d.forwardToParent(ctx, c)
	}
	return err
}

// settleMixed settles both reservations of a mixed request, and stores the response in c. The
// region's log tests its side first, so that a request that either cluster refuses changes nothing.
// After any other failure, a retry completes the settlement.
func (d *dispatcher) settleMixed(ctx context.Context, c *call, id decide.MixedID, costs []int64) error {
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
		sub := c.settleCall(req)
		sub.dryRun = step == 0
		if err := d.settleInRegion(ctx, sub, req); err != nil {
			return err
		}
		if settled := sub.res.(*tkcoordv1.SettleResponse); !sub.dryRun && len(settled.Costs) == len(indexes) {
			res.Repeated, res.Late = res.Repeated && settled.Repeated, res.Late || settled.Late
			res.Canceled = res.Canceled || settled.Canceled
			for n, i := range indexes {
				res.Costs[i] = settled.Costs[n]
			}
		}
	}
	c.res = res
	return nil
}
