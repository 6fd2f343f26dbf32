package rpc

import (
	"context"
	"errors"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/api/wire"
	"github.com/tkcoord/tkcoord/fsm"
)

// ListKeys returns a page of keys from a scan of the leader's state.
func (k *Keys) ListKeys(ctx context.Context, req *tkcoordv1.ListKeysRequest) (*tkcoordv1.ListKeysResponse, error) {
	scans := k.admin.scans
	release, err := scans.admit(ctx, scans.reads)
	if err != nil {
		return nil, err
	}
	defer release()
	local := func() (*tkcoordv1.ListKeysResponse, error) {
		return scanLinearizably(ctx, scans, scans.reads, func(v *fsm.View) (*tkcoordv1.ListKeysResponse, error) {
			return k.listKeys(v, req)
		})
	}
	return serveAtLeaderVia(ctx, k.admin, req, tkcoordv1.NewKeysClient, tkcoordv1.KeysClient.ListKeys, local)
}

func (k *Keys) listKeys(view *fsm.View, req *tkcoordv1.ListKeysRequest) (*tkcoordv1.ListKeysResponse, error) {
	query, err := wire.KeyQueryFromProto(req)
	if err != nil {
		return nil, err
	}
	page, more, err := view.ListKeys(query)
	if errors.Is(err, fsm.ErrForward) {
		return nil, k.dispatcher.sendToRootError(req.Policy)
	}
	if err != nil {
		return nil, err
	}
	return wire.ListKeysResponse(req, page, more, view.Now()), nil
}
