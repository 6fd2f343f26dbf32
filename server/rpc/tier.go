package rpc

import (
	"context"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// Exchange performs an exchange for the credits that this node holds itself. It is the in-process
// equivalent of the Edge.Exchange RPC, and forwards to the leader if necessary. Its errors are
// status errors.
func (s *Server) Exchange(ctx context.Context, req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
	return s.edges.Exchange(ctx, req)
}

// WatchNotices calls deliver with the messages of Edge.Watch for a holder inside this node, until ctx
// ends or the node shuts down. id is the edge ID with which the holder calls Exchange.
func (s *Server) WatchNotices(ctx context.Context, id string, deliver func(*tkcoordv1.WatchResponse)) {
	caller := CallerOf(ctx)
	// The only error says that the node is shutting down.
	_ = s.edges.watch(ctx, edgeID(&caller, id), caller.MayUse, func(m *tkcoordv1.WatchResponse) error {
		deliver(m)
		return nil
	})
}
