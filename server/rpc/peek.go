package rpc

import (
	"context"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/api/wire"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
)

// PeekKey returns the decision that a check or a debit of one unit would get, without charging anything;
// see edge.proto.
func (e *Edge) PeekKey(ctx context.Context, req *tkcoordv1.PeekKeyRequest) (*tkcoordv1.PeekKeyResponse, error) {
	if err := e.dispatcher.checkClusterID(req.ClusterId); err != nil {
		return nil, err
	}
	req.Key = escrow.KeyOf(req.Key)
	res, err := dispatchPublic[*tkcoordv1.PeekKeyResponse](ctx, e.dispatcher, req)
	if err == nil {
		res.Traits = e.dispatcher.catalog.findTraits(req.Policy)
	}
	return res, err
}

func readPeekKey(m *fsm.Machine, req *tkcoordv1.PeekKeyRequest, now clock.Millis) (*tkcoordv1.PeekKeyResponse, error) {
	s, err := m.Keys().Describe(req.Policy, req.Key, policy.Requested{Plan: req.Plan}, now)
	if err != nil {
		return nil, err
	}
	return &tkcoordv1.PeekKeyResponse{Decision: wire.DecisionToProto(&s.Decision), ClockMs: int64(max(now, m.Now()))}, nil
}
