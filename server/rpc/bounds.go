package rpc

import (
	"context"
	"fmt"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/wire"
)

// GetBounds reports the use of the state budget, from this node's replica, and of the bounds of this node.
func (a *Admin) GetBounds(context.Context, *tkcoordv1.GetBoundsRequest) (*tkcoordv1.GetBoundsResponse, error) {
	res := &tkcoordv1.GetBoundsResponse{NodeId: a.node.ID(), NodeBounds: wire.BoundsToProto(a.node.Bounds().Pools())}
	a.node.Replica().Query(func(m *fsm.Machine) { res.State = wire.StateUsageToProto(m.StateUsage()) })
	return res, nil
}

// SetBounds changes the state budget, and writes an audit record.
func (a *Admin) SetBounds(ctx context.Context, req *tkcoordv1.SetBoundsRequest) (*tkcoordv1.SetBoundsResponse, error) {
	return serveAtLeader(ctx, a, req, tkcoordv1.AdminClient.SetBounds, func() (*tkcoordv1.SetBoundsResponse, error) {
		if err := wire.CheckStateBudget(req.MaxStateBytes); err != nil {
			return nil, err
		}
		_, before := a.node.Replica().StateBytes()
		describe := func(budget int64) string { return fmt.Sprintf("%s=%d", fsm.StateBound, budget) }
		note := a.audit.newNote(ctx, Change{Action: changeBounds, Before: describe(before), After: describe(req.MaxStateBytes)})
		applied, err := a.node.Propose(ctx, &fsm.Audited{Command: fsm.SetBounds{MaxStateBytes: int(req.MaxStateBytes)}, Note: note})
		if err != nil {
			return nil, err
		}
		return &tkcoordv1.SetBoundsResponse{}, applied.Err
	})
}
