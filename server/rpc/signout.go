package rpc

import (
	"context"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/transport"
)

// SessionEpoch returns fsm.Machine.SessionEpoch for a caller, from this node's replica.
func (s *Server) SessionEpoch(c *Caller) (epoch [2]uint64) {
	s.node.Replica().Query(func(m *fsm.Machine) { epoch = m.SessionEpoch(c.Owner()) })
	return epoch
}

// SignOut changes the SessionEpoch of an authenticated caller, and waits until the nodes that are in reach know it. The error is a
// status error.
func (s *Server) SignOut(ctx context.Context, caller *Caller) error {
	d, ctx := s.limiter.dispatcher, withCaller(ctx, nil)
	c, err := newCall(ctx, &tkcoordv1.SignOutRequest{Caller: string(caller.Owner())})
	if err == nil {
		err = d.dispatchUntilDecided(ctx, c)
	}
	if err != nil {
		return publicStatus(err, d.log)
	}
	d.awaitKeyChange(ctx, c)
	return nil
}

func signOutCommand(_ *dispatcher, req *tkcoordv1.SignOutRequest) (fsm.Command, error) {
	cmd := fsm.SignOut{Caller: bound.Owner(req.Caller)}
	return cmd, cmd.Validate()
}

func signOutResponse(*dispatcher, *tkcoordv1.SignOutRequest, *transport.Applied) (*tkcoordv1.SignOutResponse, error) {
	return &tkcoordv1.SignOutResponse{}, nil
}
