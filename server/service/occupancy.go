package service

import (
	"context"
	"fmt"
	"strings"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/server/route"
)

// GetOccupancy returns how a concurrency limit is divided among its holders. The read is
// linearizable.
func (a *Admin) GetOccupancy(ctx context.Context, req *tkcoordv1.GetOccupancyRequest) (*tkcoordv1.GetOccupancyResponse, error) {
	return scanAtLeader(ctx, a, a.scans.reads, req, tkcoordv1.AdminClient.GetOccupancy, wire.GetOccupancyResponse)
}

// RevokeHolder ends the renewals of permits or a slot, and writes an audit record.
func (a *Admin) RevokeHolder(ctx context.Context, req *tkcoordv1.RevokeHolderRequest) (*tkcoordv1.RevokeHolderResponse, error) {
	return serveAtLeader(ctx, a, req, tkcoordv1.AdminClient.RevokeHolder, func() (*tkcoordv1.RevokeHolderResponse, error) {
		findHolder := func() (holder fsm.TicketState, err error) {
			a.node.Replica().Query(func(m *fsm.Machine) { holder, err = m.HolderOf(req.Policy, req.Token) })
			return holder, err
		}
		change := Change{Action: changeRevoke, Target: req.Policy, Before: fmt.Sprint("token=", req.Token)}
		if holder, err := findHolder(); err == nil {
			change.Target = strings.TrimSpace(route.KeyTarget(req.Policy, holder.Key))
			change.Before += fmt.Sprintf(" holder=%q", holder.Holder)
		}
		cmd := fsm.Revoke{Policy: req.Policy, Token: req.Token}
		applied, err := a.node.Propose(ctx, &fsm.Audited{Command: cmd, Note: a.audit.newNote(ctx, change)})
		if err != nil {
			return nil, err
		}
		res := &tkcoordv1.RevokeHolderResponse{}
		if holder, err := findHolder(); err == nil {
			res.Holder = wire.TicketToProto(&holder, a.node.ClusterTime())
		}
		return res, applied.Err
	})
}

// GetFairShares returns how the budget of a fair share is divided among its tenants. The read is
// linearizable.
func (a *Admin) GetFairShares(ctx context.Context, req *tkcoordv1.GetFairSharesRequest) (*tkcoordv1.GetFairSharesResponse, error) {
	return scanAtLeader(ctx, a, a.scans.reads, req, tkcoordv1.AdminClient.GetFairShares, wire.GetFairSharesResponse)
}
