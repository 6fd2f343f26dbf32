package rpc

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/api/wire"
	"github.com/tkcoord/tkcoord/fsm"
)

// GetBounds reports the use of the bounds of the cluster, from this node's replica, and of this node.
func (a *Admin) GetBounds(context.Context, *tkcoordv1.GetBoundsRequest) (*tkcoordv1.GetBoundsResponse, error) {
	res := &tkcoordv1.GetBoundsResponse{NodeId: a.node.ID(), NodeBounds: wire.BoundsToProto(a.node.Bounds().Pools())}
	a.node.Replica().Query(func(m *fsm.Machine) { res.ClusterBounds = wire.BoundsToProto(m.Bounds()) })
	return res, nil
}

// SetBounds changes bounds of the replicated state, and writes an audit record.
func (a *Admin) SetBounds(ctx context.Context, req *tkcoordv1.SetBoundsRequest) (*tkcoordv1.SetBoundsResponse, error) {
	return serveAtLeader(ctx, a, req, tkcoordv1.AdminClient.SetBounds, func() (*tkcoordv1.SetBoundsResponse, error) {
		cmd := fsm.SetBounds{Limits: wire.LimitsFromProto(req.Limits)}
		var current []fsm.Limit
		a.node.Replica().Query(func(m *fsm.Machine) { current = m.Settings().Limits() })
		var before, after []string
		for _, old := range current {
			if i := slices.IndexFunc(cmd.Limits, func(l fsm.Limit) bool { return l.Bound == old.Bound }); i >= 0 {
				before = append(before, fmt.Sprintf("%s=%d", old.Bound, old.Value))
				after = append(after, fmt.Sprintf("%s=%d", old.Bound, cmd.Limits[i].Value))
			}
		}
		note := a.audit.newNote(ctx, Change{Action: changeBounds, Before: strings.Join(before, " "), After: strings.Join(after, " ")})
		applied, err := a.node.Propose(ctx, &fsm.Audited{Command: cmd, Note: note})
		if err != nil {
			return nil, err
		}
		return &tkcoordv1.SetBoundsResponse{}, applied.Err
	})
}
