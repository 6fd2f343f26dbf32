package rpc

import (
	"cmp"
	"context"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/monitor"
	"github.com/tkcoord/tkcoord/server/route"
)

// Fleet serves throttlekit.v1.Fleet. Callers are authorized before its methods run, by its
// secret; see package guard.
type Fleet struct {
	throttlekitv1.UnimplementedFleetServer
	*backend
}

// Reserve grants a Fleet lease of up to the requested number of units, for the rest of the current
// window.
func (f *Fleet) Reserve(ctx context.Context, req *throttlekitv1.ReserveRequest) (*throttlekitv1.ReserveResponse, error) {
	if c := req.GetCaller(); c != nil {
		c.Domain = escrow.KeyOf(c.Domain)
	}
	res, err := route.Dispatch(ctx, f.router, route.Reserve, req)
	switch e := f.catalog.Lookup(req.GetPolicy()); {
	case err != nil || e == nil:
	case e.Shadow:
		f.grantInShadow(req, res.Lease)
	case res.Lease.GetCapacity() == 0: // A lease does not say why it is empty.
		f.hub.RecordDenial(cmp.Or(req.GetCaller().GetDomain(), e.Name), monitor.DenialCause{Policy: e.Name})
	}
	return res, err
}

// grantInShadow raises the lease l to all that req wants, without a charge, and records the added units.
func (f *Fleet) grantInShadow(req *throttlekitv1.ReserveRequest, l *throttlekitv1.Lease) {
	cmd, err := wire.ReserveCommand(req)
	if err != nil || l.Capacity >= cmd.Wants {
		return
	}
	l.ShadowCapacity, l.Capacity, l.SafeCapacity, l.RetryAfterMs = cmd.Wants-l.Capacity, cmd.Wants, cmd.Wants, 0
	f.hub.RecordShadowed(cmd.Policy, cmd.Key, strategy.ReasonLimit, l.ShadowCapacity)
}
