package fakecluster

import (
	"context"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/policy"
)

// This file has the calls of the gRPC services that edges and regions use.

func (c *Cluster) state() (s wire.Cluster) {
	c.Query(func(m *fsm.Machine) {
		s = wire.Cluster{ID: m.ClusterID(), Recovery: m.Recovery(), PolicyVersion: m.PolicyVersion(), Rates: m.Rates()}
	})
	return s
}

// Exchange serves Edge.Exchange.
func (c *Cluster) Exchange(ctx context.Context, req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
	return roundTrip(ctx, c, func() (*tkcoordv1.ExchangeResponse, error) {
		cmd, err := wire.ExchangeCommand(req, c.state())
		if err != nil {
			return nil, err
		}
		a, err := c.Apply(cmd)
		if err != nil {
			return nil, err
		}
		return wire.ExchangeResponse(req, a, c.state()), nil
	})
}

// RegionExchange serves Region.Exchange.
func (c *Cluster) RegionExchange(ctx context.Context, req *tkcoordv1.RegionExchangeRequest) (*tkcoordv1.RegionExchangeResponse, error) {
	req = proto.CloneOf(req) // RegionExchangeCommand modifies the request, of which a real parent has its own copy.
	return roundTrip(ctx, c, func() (*tkcoordv1.RegionExchangeResponse, error) {
		cmd, err := wire.RegionExchangeCommand(req, c.state())
		if err != nil {
			return nil, err
		}
		a, err := c.Apply(cmd)
		if err != nil {
			return nil, err
		}
		return wire.RegionExchangeResponse(req, a, c.state()), nil
	})
}

// Acquire serves Edge.Acquire, except that it returns at once instead of waiting for the ticket's turn.
func (c *Cluster) Acquire(ctx context.Context, req *tkcoordv1.AcquireRequest) (*tkcoordv1.AcquireResponse, error) {
	return roundTrip(ctx, c, func() (*tkcoordv1.AcquireResponse, error) {
		cmd, err := wire.AcquireCommand(req, c.state())
		if err != nil {
			return nil, err
		}
		a, err := c.Apply(cmd)
		if err != nil {
			return nil, err
		}
		return wire.AcquireResponse(req, a.Result, c.state()), nil
	})
}

// ReleaseTicket serves Edge.ReleaseTicket.
func (c *Cluster) ReleaseTicket(ctx context.Context, req *tkcoordv1.ReleaseTicketRequest) (*tkcoordv1.ReleaseTicketResponse, error) {
	return roundTrip(ctx, c, func() (*tkcoordv1.ReleaseTicketResponse, error) {
		cmd, err := wire.ReleaseTicketCommand(req, c.state())
		if err != nil {
			return nil, err
		}
		return &tkcoordv1.ReleaseTicketResponse{}, c.Commit(cmd)
	})
}

// Decide serves one request of Edge.Decide, and returns its first response. Each item gets a log entry of
// its own. An error stands for the end of the stream. Each item that waits for a recall gets a further
// response, which another goroutine passes to later. If later is nil, no item waits.
func (c *Cluster) Decide(
	ctx context.Context, req *tkcoordv1.DecideRequest, later func(*tkcoordv1.DecideResponse),
) (*tkcoordv1.DecideResponse, error) {
	return roundTrip(ctx, c, func() (*tkcoordv1.DecideResponse, error) {
		cluster := c.state()
		respond := func(results ...*tkcoordv1.BatchResult) *tkcoordv1.DecideResponse {
			h := req.Header
			return &tkcoordv1.DecideResponse{Number: h.GetNumber(), Nonce: h.GetNonce(), ClusterId: cluster.ID, Results: results}
		}
		res := respond()
		if err := cluster.CheckID(req.ClusterId); err != nil {
			res.Status = EncodeStatus(err)
			return res, nil
		}
		for _, item := range req.Items {
			result, waits := c.decideItem(ctx, req.Header, item, 0)
			if !waits || later == nil || item.WaitMs == 0 {
				res.Results = append(res.Results, result)
				continue
			}
			go func() {
				result, _ := c.decideItem(ctx, req.Header, item, time.Duration(item.WaitMs)*time.Millisecond)
				if _, failure := c.delayMessage(); failure == nil && ctx.Err() == nil {
					later(respond(result))
				}
			}()
		}
		return res, nil
	})
}

// decideItem executes an item of a batch, which may wait for recalls for the time limit. waits is true if a
// recall may still reverse the result.
func (c *Cluster) decideItem(
	ctx context.Context, h *tkcoordv1.BatchHeader, item *tkcoordv1.BatchItem, limit time.Duration,
) (result *tkcoordv1.BatchResult, waits bool) {
	result = &tkcoordv1.BatchResult{Position: item.Position}
	var cmd fsm.Command
	var a wire.Applied
	charge, err := wire.ChargeFromProto(item.Charge)
	if err == nil {
		cmd, err = wire.SequencedCommand(h, item.Position, &charge)
	}
	if err == nil {
		a, err = c.applyAndWait(ctx, cmd, limit)
	}
	if err != nil {
		result.Status = EncodeStatus(Status(err))
		return result, false
	}
	result.Response, result.NoCache = wire.ChargeResponse(&charge, a.Decisions, nil), a.Result.Wait != nil
	result.Response.ClockMs = int64(a.Now)
	policies, _ := c.Policies()
	result.Response.Policies = wire.TraitsOfParts(charge.Parts, func(name string) *tkcoordv1.PolicyTraits {
		return wire.PolicyTraits(policies[slices.IndexFunc(policies, func(p *policy.Policy) bool { return p.Name == name })])
	})
	return result, a.Result.Wait != nil
}

// EndSequence serves Edge.EndSequence.
func (c *Cluster) EndSequence(ctx context.Context, req *tkcoordv1.EndSequenceRequest) (*tkcoordv1.EndSequenceResponse, error) {
	return roundTrip(ctx, c, func() (*tkcoordv1.EndSequenceResponse, error) {
		cmd, err := wire.EndSequenceCommand(req)
		if cmd != nil {
			err = c.Commit(cmd)
		}
		return &tkcoordv1.EndSequenceResponse{}, err
	})
}
