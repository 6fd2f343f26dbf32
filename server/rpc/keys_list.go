package rpc

import (
	"context"
	"errors"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/api/wire"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server/admission"
)

// maxScans bounds the pages that a node lists at the same time. Each scans all keys, and keeps a view
// whose pages the state machine must copy before it changes them.
const maxScans = 2

// ListKeys returns a page of keys from a frozen view of the leader's state, so that entries are applied
// meanwhile.
func (k *Keys) ListKeys(ctx context.Context, req *tkcoordv1.ListKeysRequest) (*tkcoordv1.ListKeysResponse, error) {
	local := func() (*tkcoordv1.ListKeysResponse, error) { return k.listKeys(ctx, req) }
	return serveAtLeaderVia(ctx, k.admin, req, tkcoordv1.NewKeysClient, tkcoordv1.KeysClient.ListKeys, local)
}

func (k *Keys) listKeys(ctx context.Context, req *tkcoordv1.ListKeysRequest) (*tkcoordv1.ListKeysResponse, error) {
	d := k.dispatcher
	query, err := wire.KeyQueryFromProto(req)
	if err != nil {
		return nil, err
	}
	if err := d.node.ReadBarrier(ctx); err != nil {
		return nil, err
	}
	release, err := occupy(ctx, d.waiters)
	if err != nil {
		return nil, err
	}
	defer release()
	admission.Yield(ctx) // A scan pauses regularly, and must not hold up the calls in the gate meanwhile.
	select {
	case k.scans <- struct{}{}:
		defer func() { <-k.scans }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	view := d.node.Replica().Freeze()
	defer d.node.Replica().Release(view)
	view.AdvanceClock(d.node.ClusterTime())
	page, more, err := view.ListKeys(query)
	if errors.Is(err, fsm.ErrForward) {
		return nil, d.sendToRootError(req.Policy)
	}
	if err != nil {
		return nil, err
	}
	return wire.ListKeysResponse(req, page, more, view.Now()), nil
}
