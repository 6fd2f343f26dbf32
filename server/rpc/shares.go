package rpc

import (
	"context"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/wire"
)

// GetShares returns how the budget of a fair share is divided among its tenants. The read is
// linearizable.
func (a *Admin) GetShares(ctx context.Context, req *tkcoordv1.GetSharesRequest) (*tkcoordv1.GetSharesResponse, error) {
	return scanAtLeader(ctx, a, a.scans.reads, req, tkcoordv1.AdminClient.GetShares, wire.GetSharesResponse)
}
