package rpc

import (
	"context"
	"math"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
)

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
