package rpc

import (
	"context"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
)

// Edge serves tkcoord.v1.Edge.
type Edge struct {
	tkcoordv1.UnimplementedEdgeServer
	*backend
}

// Exchange is service.Edges.Exchange.
func (e *Edge) Exchange(ctx context.Context, req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
	return e.services.Edges.Exchange(ctx, req)
}

// Acquire is service.Edges.Acquire.
func (e *Edge) Acquire(ctx context.Context, req *tkcoordv1.AcquireRequest) (*tkcoordv1.AcquireResponse, error) {
	return e.services.Edges.Acquire(ctx, req)
}

// ReleaseTicket is service.Edges.ReleaseTicket.
func (e *Edge) ReleaseTicket(ctx context.Context, req *tkcoordv1.ReleaseTicketRequest) (*tkcoordv1.ReleaseTicketResponse, error) {
	return e.services.Edges.ReleaseTicket(ctx, req)
}

// EndSequence is service.Edges.EndSequence.
func (e *Edge) EndSequence(ctx context.Context, req *tkcoordv1.EndSequenceRequest) (*tkcoordv1.EndSequenceResponse, error) {
	return e.services.Edges.EndSequence(ctx, req)
}

// Watch streams updates for an edge. They carry the leader's address, the names of changed
// policies and keys, recalls of the edge's credits, and its changed shares of concurrency limits.
func (e *Edge) Watch(req *tkcoordv1.WatchRequest, stream grpc.ServerStreamingServer[tkcoordv1.WatchResponse]) error {
	if err := e.router.CheckClusterID(req.ClusterId); err != nil {
		return err
	}
	caller := incoming.CallerOf(stream.Context())
	return e.services.Edges.Watch(stream.Context(), incoming.EdgeID(&caller, req.EdgeId), caller.MayUse, stream.Send)
}

// Policies is service.Edges.SendPolicies.
func (e *Edge) Policies(req *tkcoordv1.EdgePoliciesRequest, stream grpc.ServerStreamingServer[tkcoordv1.EdgePoliciesResponse]) error {
	return e.services.Edges.SendPolicies(stream.Context(), req, stream.Send)
}
