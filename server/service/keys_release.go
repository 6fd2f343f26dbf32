package service

import (
	"cmp"
	"context"
	"fmt"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
	"github.com/tkcoord/tkcoord/server/route"
)

// ReleaseAssumed gives all keys of a policy back their assumed units, and writes an audit record.
func (k *Keys) ReleaseAssumed(ctx context.Context, req *tkcoordv1.ReleaseAssumedRequest) (*tkcoordv1.ReleaseAssumedResponse, error) {
	a, cmd := k.admin, fsm.ReleaseAssumed{Policy: req.Policy}
	release := func() (*tkcoordv1.ReleaseAssumedResponse, error) {
		if err := cmd.Validate(); err != nil {
			return nil, err
		}
		previewed, err := scanLinearizably(ctx, a.scans, a.scans.reads, func(v *fsm.View) (fsm.Released, error) {
			return v.PreviewRelease(cmd)
		})
		if err != nil || req.ValidateOnly || previewed == (fsm.Released{}) {
			return wire.ReleaseAssumedResponse(previewed), err
		}
		change := Change{Action: changeReleaseAssumed, Target: req.Policy}
		change.Before = fmt.Sprintf("keys=%d units=%d sketch=%v", previewed.Keys, previewed.Units, previewed.Sketch)
		applied, err := a.node.Propose(ctx, &fsm.Audited{Command: cmd, Note: a.audit.newNote(ctx, change)})
		if err := cmp.Or(err, applied.Err); err != nil {
			return nil, err
		}
		return wire.ReleaseAssumedResponse(*applied.Released), nil
	}
	if err := k.checkMayUseCount(ctx, req.Policy); err != nil {
		return nil, err
	}
	done, err := a.scans.admit(ctx, a.scans.reads)
	if err != nil {
		return nil, err
	}
	defer done()
	return route.AtLeader(ctx, a.router, req, tkcoordv1.NewKeysClient, tkcoordv1.KeysClient.ReleaseAssumed, release)
}

// checkMayUseCount returns a status error unless the caller may use all policies that share the count of the named one.
func (k *Keys) checkMayUseCount(ctx context.Context, name string) error {
	var sharing []string
	k.admin.node.Replica().Query(func(m *fsm.Machine) { sharing = m.PoliciesWithCountOf(name) })
	caller := incoming.CallerOf(ctx)
	for _, other := range sharing {
		if other != name && !caller.MayUse(other) {
			const why = "policy: %s shares its count with %s, which is not among the policies of the caller"
			return rpcerr.Forbidden(fmt.Sprintf(why, wire.Quote(name), wire.Quote(other)))
		}
	}
	return nil
}
