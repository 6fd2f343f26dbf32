package rpc

import (
	"context"
	"fmt"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
)

// A healthService serves grpc.health.v1.Health with the error messages of the ThrottleKit contract.
type healthService struct {
	*health.Server
	// drain is closed when the node begins to shut down.
	drain <-chan struct{}
}

// Check returns the health of a service that the node currently offers, or of the whole node if the
// service name is empty.
func (h *healthService) Check(ctx context.Context, req *grpc_health_v1.HealthCheckRequest) (*grpc_health_v1.HealthCheckResponse, error) {
	res, err := h.Server.Check(ctx, req)
	// A service that the node no longer offers has the status SERVICE_UNKNOWN.
	if status.Code(err) == codes.NotFound || res.GetStatus() == grpc_health_v1.HealthCheckResponse_SERVICE_UNKNOWN {
		return nil, status.Error(codes.NotFound, fmt.Sprintf("unknown service %s", wire.Quote(req.Service)))
	}
	return res, err
}

// Watch streams the health of a service, even of one that the node does not offer, until the client
// cancels the stream or the node shuts down.
func (h *healthService) Watch(req *grpc_health_v1.HealthCheckRequest, stream grpc_health_v1.Health_WatchServer) error {
	ctx, cancel := context.WithCancel(stream.Context())
	defer cancel()
	watched := make(chan struct{})
	defer close(watched)
	go func() { // The goroutine ends with the stream.
		select {
		case <-h.drain:
			cancel()
		case <-watched:
		}
	}()
	err := h.Server.Watch(req, streamWithContext{stream, ctx})
	if stream.Context().Err() == nil && ctx.Err() != nil {
		return status.Error(codes.Unavailable, rpcerr.ErrNotServing.Error()+": it is shutting down")
	}
	return err
}

// A streamWithContext replaces the context of a stream, so that the server can cancel the stream's
// handler.
type streamWithContext struct {
	grpc.ServerStreamingServer[grpc_health_v1.HealthCheckResponse]
	ctx context.Context
}

func (s streamWithContext) Context() context.Context { return s.ctx }
