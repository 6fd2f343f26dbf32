package rpc

import (
	"context"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/api/wire"
)

// GetOccupancy returns how a concurrency limit is divided among its holders. The read is
// linearizable.
func (a *Admin) GetOccupancy(ctx context.Context, req *tkcoordv1.GetOccupancyRequest) (*tkcoordv1.GetOccupancyResponse, error) {
	return serveAtLeader(ctx, a, req, tkcoordv1.AdminClient.GetOccupancy, func() (*tkcoordv1.GetOccupancyResponse, error) {
		if err := a.node.ReadBarrier(ctx); err != nil {
			return nil, err
		}
		view := a.node.CurrentView()
		defer a.node.Replica().Release(view)
		return wire.GetOccupancyResponse(view, req)
	})
}
