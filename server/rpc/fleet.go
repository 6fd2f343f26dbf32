package rpc

import (
	"cmp"
	"context"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/strategy"
	"github.com/tkcoord/tkcoord/internal/wire"
	"github.com/tkcoord/tkcoord/server/monitor"
	"github.com/tkcoord/tkcoord/transport"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Fleet serves throttlekit.v1.Fleet. Callers are authorized before its methods run; see
// Server.checkServiceSecret.
type Fleet struct {
	throttlekitv1.UnimplementedFleetServer
	dispatcher *dispatcher
}

// Reserve grants a Fleet lease of up to the requested number of units, for the rest of the current
// window.
func (f *Fleet) Reserve(ctx context.Context, req *throttlekitv1.ReserveRequest) (*throttlekitv1.ReserveResponse, error) {
	if c := req.GetCaller(); c != nil {
		c.Domain = escrow.KeyOf(c.Domain)
	}
	res, err := dispatchPublic[*throttlekitv1.ReserveResponse](ctx, f.dispatcher, req)
	switch e := f.dispatcher.catalog.find(req.GetPolicy()); {
	case err != nil || e == nil:
	case e.Shadow:
		f.grantInShadow(req, res.Lease)
	case res.Lease.GetCapacity() == 0: // A lease does not say why it is empty.
		f.dispatcher.hub.RecordDenial(cmp.Or(req.GetCaller().GetDomain(), e.Name), monitor.DenialCause{Policy: e.Name})
	default:
		f.dispatcher.decider.SampleLeaseOnly(e.Name, res.Lease.Capacity)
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
	f.dispatcher.hub.RecordShadowed(cmd.Policy, cmd.Key, strategy.ReasonLimit, l.ShadowCapacity)
}

func reserveCommand(_ *dispatcher, req *throttlekitv1.ReserveRequest) (fsm.Command, error) {
	return wire.ReserveCommand(req)
}

func reserveResponse(_ *dispatcher, _ *throttlekitv1.ReserveRequest, a *transport.Applied) (*throttlekitv1.ReserveResponse, error) {
	return wire.ReserveResponse(wireApplied(a)), nil
}

// errNoFleet is returned while no policy has fleetLeases. The Fleet service then appears not to exist.
var errNoFleet = status.Error(codes.Unimplemented, "unknown service "+throttlekitv1.Fleet_ServiceDesc.ServiceName)
