package route

import (
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server/catalog"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/transport"
)

// These are the operations with which edges, regions and the clients of Fleet get and return credits and permits.
var (
	Reserve = define(8, throttlekitv1.Fleet_Reserve_FullMethodName,
		&Operation[*throttlekitv1.ReserveRequest, *throttlekitv1.ReserveResponse]{
			needs: new(policy.FleetLease), toCommand: reserveCommand, toResponse: reserveResponse, isUselessAfterDeadline: true,
			prepare:       func(c *Call, from *incoming.Call, _ *throttlekitv1.ReserveRequest) { c.fleetDigest = from.FleetDigest },
			allowInShadow: reserveInShadow, adaptFromParent: shortenLeaseRetryTime,
		})
	Exchange = define(10, tkcoordv1.Edge_Exchange_FullMethodName, &Operation[*tkcoordv1.ExchangeRequest, *tkcoordv1.ExchangeResponse]{
		toCommand: exchangeCommand, toResponse: exchangeResponse, prepare: setLinger, countKeys: countExchanged,
	})
	Acquire = define(11, tkcoordv1.Edge_Acquire_FullMethodName, &Operation[*tkcoordv1.AcquireRequest, *tkcoordv1.AcquireResponse]{
		needs: new(policy.Acquire), toCommand: acquireCommand, toResponse: acquireResponse,
	})
	ReleaseTicket = define(12, tkcoordv1.Edge_ReleaseTicket_FullMethodName,
		&Operation[*tkcoordv1.ReleaseTicketRequest, *tkcoordv1.ReleaseTicketResponse]{
			toCommand: releaseTicketCommand, toResponse: releaseTicketResponse,
		})
	// RenewTickets is a node's own call, so it has a method that only nodes may call.
	RenewTickets = define(28, tkcoordv1.Relay_Run_FullMethodName,
		&Operation[*tkcoordv1.RenewTicketsRequest, *tkcoordv1.RenewTicketsResponse]{
			toCommand: renewTicketsCommand, toResponse: renewTicketsResponse,
		})
	RegionExchange = define(13, tkcoordv1.Region_Exchange_FullMethodName,
		&Operation[*tkcoordv1.RegionExchangeRequest, *tkcoordv1.RegionExchangeResponse]{
			toCommand: regionExchangeCommand, toResponse: regionExchangeResponse,
			countKeys: func(req *tkcoordv1.RegionExchangeRequest) int { return countExchanged(req.Exchange) },
		})
	EndSequence = define(15, tkcoordv1.Edge_EndSequence_FullMethodName,
		&Operation[*tkcoordv1.EndSequenceRequest, *tkcoordv1.EndSequenceResponse]{
			toCommand: endSequenceCommand, toResponse: endSequenceResponse,
		})
)

func reserveCommand(_ *Router, _ *Call, req *throttlekitv1.ReserveRequest) (fsm.Command, error) {
	return wire.ReserveCommand(req)
}

func reserveResponse(_ *Router, _ *throttlekitv1.ReserveRequest, a *transport.Applied) (*throttlekitv1.ReserveResponse, error) {
	return wire.ReserveResponse(wireApplied(a)), nil
}

// reserveInShadow returns an empty lease, whose capacity the handler of Fleet.Reserve raises.
func reserveInShadow(r *Router, e *catalog.Entry) *throttlekitv1.ReserveResponse {
	result, now := new(fsm.Result), r.node.ClusterTime()
	result.FleetGrant = &fsm.FleetGrant{Window: e.Cadence.At(now), Limit: e.Limit}
	return wire.ReserveResponse(wire.Applied{Result: result, Now: now})
}

func shortenLeaseRetryTime(res *throttlekitv1.ReserveResponse, transit time.Duration) {
	if res.Lease != nil {
		res.Lease.RetryAfterMs = shortenRetryTime(res.Lease.RetryAfterMs, transit)
	}
}

func exchangeCommand(r *Router, _ *Call, req *tkcoordv1.ExchangeRequest) (fsm.Command, error) {
	return wire.ExchangeCommand(req, r.cluster())
}

func exchangeResponse(r *Router, req *tkcoordv1.ExchangeRequest, a *transport.Applied) (*tkcoordv1.ExchangeResponse, error) {
	r.observer.ObserveExchange(req)
	return wire.ExchangeResponse(req, wireApplied(a), r.cluster()), nil
}

// maxLinger bounds how long an exchange may wait to share a log entry with other commands. A longer
// delay would outweigh the saved work.
const maxLinger = 250 * time.Millisecond

func setLinger(c *Call, _ *incoming.Call, req *tkcoordv1.ExchangeRequest) {
	c.linger = min(time.Duration(req.LingerMs)*time.Millisecond, maxLinger)
}

func countExchanged(req *tkcoordv1.ExchangeRequest) int {
	return len(req.GetLeaseRequests()) + len(req.GetConcurrencyReports())
}

func regionExchangeCommand(r *Router, _ *Call, req *tkcoordv1.RegionExchangeRequest) (fsm.Command, error) {
	return wire.RegionExchangeCommand(req, r.cluster())
}

func regionExchangeResponse(
	r *Router, req *tkcoordv1.RegionExchangeRequest, a *transport.Applied,
) (*tkcoordv1.RegionExchangeResponse, error) {
	r.observer.ObserveRegionExchange(req)
	return wire.RegionExchangeResponse(req, wireApplied(a), r.cluster()), nil
}

func acquireCommand(r *Router, _ *Call, req *tkcoordv1.AcquireRequest) (fsm.Command, error) {
	return wire.AcquireCommand(req, r.cluster())
}

func acquireResponse(r *Router, req *tkcoordv1.AcquireRequest, a *transport.Applied) (*tkcoordv1.AcquireResponse, error) {
	return wire.AcquireResponse(req, &a.Result, r.cluster()), nil
}

// DescribeWaiting is fsm.Machine.DescribeWaiting on this node's replica. It returns nil for an invalid request.
func (r *Router) DescribeWaiting(req *tkcoordv1.AcquireRequest) *tkcoordv1.AcquireResponse {
	var res fsm.Result
	if cmd, err := wire.AcquireCommand(req, r.cluster()); err == nil {
		r.node.Replica().Query(func(m *fsm.Machine) { res.Permit = m.DescribeWaiting(&cmd) })
	}
	if res.Permit == nil {
		return nil
	}
	return wire.AcquireResponse(req, &res, r.cluster())
}

func renewTicketsCommand(r *Router, _ *Call, req *tkcoordv1.RenewTicketsRequest) (fsm.Command, error) {
	return wire.RenewTicketsCommand(req, r.cluster())
}

func renewTicketsResponse(_ *Router, _ *tkcoordv1.RenewTicketsRequest, a *transport.Applied) (*tkcoordv1.RenewTicketsResponse, error) {
	return &tkcoordv1.RenewTicketsResponse{Waiting: a.TicketsRenewed.IsWaiting}, nil
}

func releaseTicketCommand(r *Router, _ *Call, req *tkcoordv1.ReleaseTicketRequest) (fsm.Command, error) {
	return wire.ReleaseTicketCommand(req, r.cluster())
}

func releaseTicketResponse(*Router, *tkcoordv1.ReleaseTicketRequest, *transport.Applied) (*tkcoordv1.ReleaseTicketResponse, error) {
	return &tkcoordv1.ReleaseTicketResponse{}, nil
}

func endSequenceCommand(_ *Router, _ *Call, req *tkcoordv1.EndSequenceRequest) (fsm.Command, error) {
	return wire.EndSequenceCommand(req)
}

func endSequenceResponse(*Router, *tkcoordv1.EndSequenceRequest, *transport.Applied) (*tkcoordv1.EndSequenceResponse, error) {
	return &tkcoordv1.EndSequenceResponse{}, nil
}

func wireApplied(a *transport.Applied) wire.Applied {
	return wire.Applied{Result: &a.Result, Index: a.Index, Now: a.Now, Waited: a.Waited}
}
