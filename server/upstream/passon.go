package upstream

import (
	"context"
	"time"

	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/methods"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
)

// A keyRequest is a request that names one key.
type keyRequest interface {
	GetPolicy() string
	GetKey() string
	GetShortened() bool
}

// PassOn sends req to the cluster as a call of its gRPC method, with the idempotency key of the call in ctx, and stores the response in
// res. The guard must have authorized the call. The error is a status error.
func (c *Cluster) PassOn(ctx context.Context, req, res proto.Message) error {
	ctx = metadata.AppendToOutgoingContext(ctx, reason.ApplicationHeader, "true")
	x := &call{method: methods.OfRequest(req), req: req, res: res}
	if _, takesKey := req.(interface{ GetIdempotencyKey() string }); takesKey {
		key, err := incoming.IdempotencyKey(ctx, "")
		if err != nil {
			return rpcerr.Public(err, c.cfg.Log)
		}
		if key != "" {
			ctx, x.isRepeatable = metadata.AppendToOutgoingContext(ctx, reason.IdempotencyHeader, key), true
		}
	}
	changesKey := false
	switch req := req.(type) {
	case *tkcoordv1.AcquireRequest:
		x.isRepeatable, x.hold = true, time.Duration(req.WaitMs)*time.Millisecond
	case *tkcoordv1.ReleaseTicketRequest, *tkcoordv1.SettleRequest, *tkcoordv1.RenewPermitsRequest, *tkcoordv1.GetKeyRequest,
		*tkcoordv1.LookUpKeyRequest:
		x.isRepeatable = true
	default:
		changesKey = true
	}
	err := c.invoke(ctx, x)
	if changed, ok := req.(keyRequest); ok && changesKey && err == nil {
		c.NoteKeyChange(changed.GetPolicy(), escrow.StoredKey(changed.GetKey(), changed.GetShortened()))
	}
	return rpcerr.Public(err, c.cfg.Log)
}

// ShouldRateLimit implements envoy.Upstream.
func (c *Cluster) ShouldRateLimit(ctx context.Context, req *envoyv1.RateLimitRequest, persists bool) (*envoyv1.RateLimitResponse, error) {
	res := new(envoyv1.RateLimitResponse)
	// A leaky bucket may hold the call.
	err := c.invoke(ctx, &call{method: envoyv1.ShouldRateLimit, req: req, res: res, hold: tkcoordv1.MaxPoll, persists: persists})
	if err != nil {
		return nil, err
	}
	return res, nil
}
