package rpc

import (
	"context"
	"math"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
)

// GetLevel tells the level of the cluster and what each voter reads.
func (a *Admin) GetLevel(ctx context.Context, req *tkcoordv1.GetLevelRequest) (*tkcoordv1.GetLevelResponse, error) {
	return serveAtLeader(ctx, a, req, tkcoordv1.AdminClient.GetLevel, func() (*tkcoordv1.GetLevelResponse, error) {
		r, err := a.node.Level(ctx)
		if err != nil {
			return nil, err
		}
		possible, _ := r.Common() // 0 while a voter does not answer
		res := &tkcoordv1.GetLevelResponse{Level: uint32(r.Level), Possible: uint32(possible)}
		for _, v := range r.Voters {
			w := &tkcoordv1.VoterFormat{NodeId: v.ID, Newest: uint32(v.Newest)}
			if v.Err != nil {
				w.Error = v.Err.Error()
			}
			res.Voters = append(res.Voters, w)
		}
		return res, nil
	})
}

// RaiseLevel raises the level of the cluster.
func (a *Admin) RaiseLevel(ctx context.Context, req *tkcoordv1.RaiseLevelRequest) (*tkcoordv1.RaiseLevelResponse, error) {
	return serveAtLeader(ctx, a, req, tkcoordv1.AdminClient.RaiseLevel, func() (*tkcoordv1.RaiseLevelResponse, error) {
		r, err := a.node.RaiseLevel(ctx, fsm.Format(min(req.To, math.MaxUint8)), a.audit.newNote(ctx, Change{What: changeClusterVersion}))
		if err != nil {
			return nil, err
		}
		return &tkcoordv1.RaiseLevelResponse{Level: uint32(r.Level)}, nil
	})
}
