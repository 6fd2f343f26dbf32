package service

import (
	"context"
	"errors"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/server/route"
)

// ListKeys returns a page of keys from a scan of the leader's state.
func (k *Keys) ListKeys(ctx context.Context, req *tkcoordv1.ListKeysRequest) (*tkcoordv1.ListKeysResponse, error) {
	return scanKeys(ctx, k, req, tkcoordv1.KeysClient.ListKeys, func(view *fsm.View) (*tkcoordv1.ListKeysResponse, error) {
		query, err := wire.KeyQueryFromProto(req)
		if err != nil {
			return nil, err
		}
		page, more, err := view.ListKeys(query)
		if err != nil {
			return nil, err
		}
		res := wire.ListKeysResponse(req, page, more, view.Now())
		wire.AddIncomplete(res, req, view.ListGaps(query))
		return res, nil
	})
}

// ListTopUps returns a page of top-ups from a scan of the leader's state.
func (k *Keys) ListTopUps(ctx context.Context, req *tkcoordv1.ListTopUpsRequest) (*tkcoordv1.ListTopUpsResponse, error) {
	return scanKeys(ctx, k, req, tkcoordv1.KeysClient.ListTopUps, func(view *fsm.View) (*tkcoordv1.ListTopUpsResponse, error) {
		query, err := wire.TopUpQueryFromProto(req)
		if err != nil {
			return nil, err
		}
		page, more, err := view.ListTopUps(query)
		if err != nil {
			return nil, err
		}
		return wire.ListTopUpsResponse(page, more), nil
	})
}

// scanKeys serves a listing of the Keys service. The leader calls read with a current view, and any other node passes req to the
// leader with remote.
func scanKeys[Q policyRequest, R any](
	ctx context.Context, k *Keys, req Q, remote func(tkcoordv1.KeysClient, context.Context, Q, ...grpc.CallOption) (R, error),
	read func(*fsm.View) (R, error),
) (none R, _ error) {
	scans := k.admin.scans
	release, err := scans.admit(ctx, scans.reads)
	if err != nil {
		return none, err
	}
	defer release()
	return route.AtLeader(ctx, k.admin.router, req, tkcoordv1.NewKeysClient, remote, func() (R, error) {
		res, err := scanLinearizably(ctx, scans, scans.reads, read)
		if errors.Is(err, fsm.ErrForward) {
			return none, k.router.SendToRootError(req.GetPolicy(), "")
		}
		return res, err
	})
}
