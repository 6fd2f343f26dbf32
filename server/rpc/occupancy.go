package rpc

import (
	"cmp"
	"context"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
)

// GetOccupancy says who has how much of a concurrency limit.
func (a *Admin) GetOccupancy(ctx context.Context, req *tkcoordv1.GetOccupancyRequest) (*tkcoordv1.GetOccupancyResponse, error) {
	return passOn(ctx, a, req, tkcoordv1.AdminClient.GetOccupancy, func() (*tkcoordv1.GetOccupancyResponse, error) {
		if err := a.node.ReadBarrier(ctx); err != nil {
			return nil, err
		}
		view := a.node.Replica().Freeze()
		defer a.node.Replica().Release(view)
		return OccupancyOf(view, req)
	})
}

// OccupancyOf answers GetOccupancy from a view.
func OccupancyOf(v *fsm.View, req *tkcoordv1.GetOccupancyRequest) (*tkcoordv1.GetOccupancyResponse, error) {
	o, err := v.OccupancyOf(req.Policy, escrow.KeyOf(req.Key))
	if err != nil {
		return nil, err
	}
	most := int(min(mostShares, cmp.Or(req.Most, defaultShares)))
	res := &tkcoordv1.GetOccupancyResponse{
		Ceiling: o.Limit, Terms: wireTerms(&o.Config), PerKey: o.Config.PerKey, Slots: o.Slots, Fenced: o.Reclaimed,
		Edges: int64(len(o.Shares)), Tickets: int64(len(o.Tickets)),
	}
	for i, x := range o.Shares {
		res.Shared, res.InUse = res.Shared+x.Hold(), res.InUse+x.InUse
		res.Recalled, res.Waiting = res.Recalled+x.Hold()-x.Share, res.Waiting+x.Waiting
		if i < most {
			res.Shares = append(res.Shares, &tkcoordv1.EdgeShare{
				Edge: holderName(x.Name), Share: x.Share, InUse: x.InUse, Want: x.Want, Recalled: x.Hold() - x.Share, Waiting: x.Waiting,
				Estimate: x.Estimate, Queues: x.Queues, SilentMs: int64(max(0, v.Now()+o.Config.ShareTTL()-x.End)),
			})
		}
	}
	for i, t := range o.Tickets {
		if t.Token != 0 {
			res.Permits += t.N
		} else {
			res.Waiting += t.N
		}
		if i < most {
			res.Queue = append(res.Queue, &tkcoordv1.Ticket{Holder: t.Holder, N: t.N, Token: t.Token})
		}
	}
	return res, nil
}
