package rpc

import (
	"cmp"
	"context"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
)

const (
	defaultShares = 100
	mostShares    = 10_000
)

// GetShares says how the tenants of a fair policy share its budget.
func (a *Admin) GetShares(ctx context.Context, req *tkcoordv1.GetSharesRequest) (*tkcoordv1.GetSharesResponse, error) {
	return passOn(ctx, a, req, tkcoordv1.AdminClient.GetShares, func() (*tkcoordv1.GetSharesResponse, error) {
		if err := a.node.ReadBarrier(ctx); err != nil {
			return nil, err
		}
		view := a.node.Replica().Freeze()
		defer a.node.Replica().Release(view)
		return SharesOf(view, req)
	})
}

// SharesOf answers GetShares from a view.
func SharesOf(v *fsm.View, req *tkcoordv1.GetSharesRequest) (*tkcoordv1.GetSharesResponse, error) {
	s, err := v.SharesOf(req.Policy, int(min(mostShares, max(0, cmp.Or(req.Most, defaultShares)))))
	if err != nil {
		return nil, err
	}
	res := &tkcoordv1.GetSharesResponse{
		ClockMs: int64(v.Now()), WindowStartMs: int64(s.Window.Start), WindowEndMs: int64(s.Window.End),
		Limit: int64(s.Limit), Used: int64(s.Used), HeldBack: int64(s.HeldBack), Tenants: int64(s.Tenants), Expected: int64(s.Expected),
	}
	for i := range s.List {
		x := &s.List[i]
		res.Shares = append(res.Shares, &tkcoordv1.TenantShare{
			Tenant: x.Tenant, Weight: uint32(x.Weight), Guaranteed: int64(x.Share), Used: int64(x.Out), Owed: int64(x.Debt),
			Refused: int64(x.Refused), RefusedAtEnd: int64(x.Spent), Expected: x.Expected,
		})
	}
	return res, nil
}
