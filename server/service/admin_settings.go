package service

import (
	"context"
	"fmt"
	"math"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
)

// AcceptClock makes the cluster clock follow wall clocks that have jumped ahead.
func (a *Admin) AcceptClock(ctx context.Context, req *tkcoordv1.AcceptClockRequest) (*tkcoordv1.AcceptClockResponse, error) {
	return serveAtLeader(ctx, a, req, tkcoordv1.AdminClient.AcceptClock, func() (*tkcoordv1.AcceptClockResponse, error) {
		from, to, err := a.node.AcceptClock(ctx, clock.Millis(req.LagMs), a.audit.newNote(ctx, Change{Action: changeClock}))
		if err != nil {
			return nil, err
		}
		return &tkcoordv1.AcceptClockResponse{FromMs: int64(from), ToMs: int64(to)}, nil
	})
}

// GetBounds reports the size of the state, from this node's replica, and of the bounds of this node.
func (a *Admin) GetBounds(context.Context, *tkcoordv1.GetBoundsRequest) (*tkcoordv1.GetBoundsResponse, error) {
	res := &tkcoordv1.GetBoundsResponse{NodeId: a.node.ID(), NodeBounds: wire.BoundsToProto(a.node.Bounds().Pools())}
	a.node.Replica().Query(func(m *fsm.Machine) { res.State = wire.StateUsageToProto(m.StateUsage()) })
	return res, nil
}

// SetBounds changes the maximum state size, and writes an audit record.
func (a *Admin) SetBounds(ctx context.Context, req *tkcoordv1.SetBoundsRequest) (*tkcoordv1.SetBoundsResponse, error) {
	return serveAtLeader(ctx, a, req, tkcoordv1.AdminClient.SetBounds, func() (*tkcoordv1.SetBoundsResponse, error) {
		if err := wire.CheckMaxStateSize(req.MaxStateBytes); err != nil {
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

// GetClusterVersion returns the cluster version, the highest version to which it can be raised, and
// the newest log format that each voter can read.
func (a *Admin) GetClusterVersion(
	ctx context.Context, req *tkcoordv1.GetClusterVersionRequest,
) (*tkcoordv1.GetClusterVersionResponse, error) {
	return serveAtLeader(ctx, a, req, tkcoordv1.AdminClient.GetClusterVersion, func() (*tkcoordv1.GetClusterVersionResponse, error) {
		r, err := a.node.ClusterVersion(ctx)
		if err != nil {
			return nil, err
		}
		// possible is 0 if a voter did not respond.
		possible, _ := r.Common()
		res := &tkcoordv1.GetClusterVersionResponse{ClusterVersion: uint32(r.ClusterVersion), MaxClusterVersion: uint32(possible)}
		for _, v := range r.Voters {
			w := &tkcoordv1.VoterFormat{NodeId: v.ID, NewestFormat: uint32(v.Newest)}
			if v.Err != nil {
				w.Error = v.Err.Error()
			}
			res.Voters = append(res.Voters, w)
		}
		return res, nil
	})
}

// RaiseClusterVersion raises the cluster version.
func (a *Admin) RaiseClusterVersion(
	ctx context.Context, req *tkcoordv1.RaiseClusterVersionRequest,
) (*tkcoordv1.RaiseClusterVersionResponse, error) {
	return serveAtLeader(ctx, a, req, tkcoordv1.AdminClient.RaiseClusterVersion, func() (*tkcoordv1.RaiseClusterVersionResponse, error) {
		r, err := a.node.RaiseClusterVersion(ctx, fsm.Format(min(req.To, math.MaxUint8)),
			a.audit.newNote(ctx, Change{Action: changeClusterVersion}))
		if err != nil {
			return nil, err
		}
		return &tkcoordv1.RaiseClusterVersionResponse{ClusterVersion: uint32(r.ClusterVersion)}, nil
	})
}
