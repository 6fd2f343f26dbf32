package fakecluster

import (
	"context"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/api/wire"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
)

// This file has the calls of the gRPC services that edges and regions use.

// SetParent makes the cluster a region whose leader is parent. Responses then tell a holder whose
// request is pending when to retry.
func (c *Cluster) SetParent(parent wire.ParentWaiter) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.parent = parent
}

func (c *Cluster) state() (s wire.Cluster) {
	c.Query(func(m *fsm.Machine) {
		s = wire.Cluster{ID: m.ClusterID(), Recovery: m.Recovery(), PolicyVersion: m.PolicyVersion(), Rates: m.Rates()}
	})
	return s
}

func (c *Cluster) postpone(req *tkcoordv1.ExchangeRequest, res *tkcoordv1.ExchangeResponse) {
	c.mu.Lock()
	parent := c.parent
	c.mu.Unlock()
	wire.SetRetryDelays(parent, req, res)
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
		res := wire.ExchangeResponse(req, a, c.state())
		c.postpone(req, res)
		return res, nil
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
		res := wire.RegionExchangeResponse(req, a, c.state())
		c.postpone(req.Exchange, res.Exchange)
		return res, nil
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

// Check serves RateLimiter.Check. It always decides through the log.
func (c *Cluster) Check(ctx context.Context, req *throttlekitv1.CheckRequest) (*throttlekitv1.CheckResponse, error) {
	res, _, err := c.check(ctx, req)
	return res, err
}

// check also returns the cluster clock at the decision.
func (c *Cluster) check(ctx context.Context, req *throttlekitv1.CheckRequest) (*throttlekitv1.CheckResponse, clock.Millis, error) {
	var now clock.Millis
	res, err := roundTrip(ctx, c, func() (*throttlekitv1.CheckResponse, error) {
		cmd, err := wire.CheckCommand(req)
		if err != nil {
			return nil, err
		}
		a, err := c.Apply(cmd)
		if err != nil {
			return nil, err
		}
		now = a.Now
		return wire.CheckResponse(req, a.Result)
	})
	return res, now, err
}

// Decide serves one request of Edge.Decide with a single response. Each item gets a log entry of its
// own. An error stands for the end of the stream.
func (c *Cluster) Decide(ctx context.Context, req *tkcoordv1.DecideRequest) (*tkcoordv1.DecideResponse, error) {
	return roundTrip(ctx, c, func() (*tkcoordv1.DecideResponse, error) {
		cluster := c.state()
		res := &tkcoordv1.DecideResponse{Number: req.Header.GetNumber(), Nonce: req.Header.GetNonce(), ClusterId: cluster.ID}
		if err := cluster.CheckID(req.ClusterId); err != nil {
			res.Status = EncodeStatus(err)
			return res, nil
		}
		for _, item := range req.Items {
			result := &tkcoordv1.BatchResult{Position: item.Position}
			if err := c.decideItem(req.Header, item, result); err != nil {
				result.Status = EncodeStatus(Status(err))
			}
			res.Results = append(res.Results, result)
		}
		return res, nil
	})
}

// decideItem executes an item of a batch, and stores its decision in result.
func (c *Cluster) decideItem(h *tkcoordv1.BatchHeader, item *tkcoordv1.BatchItem, result *tkcoordv1.BatchResult) (err error) {
	var cmd fsm.Command = wire.DebitCommand(item.GetDebit())
	check := item.GetCheck()
	if check != nil {
		cmd, err = wire.CheckCommand(check)
	}
	if err == nil {
		cmd, err = wire.SequencedCommand(h, item.Position, cmd)
	}
	if err != nil {
		return err
	}
	a, err := c.Apply(cmd)
	if err != nil {
		return err
	}
	if check == nil {
		result.Decision = wire.DebitResponse(a.Result).Decision
		return nil
	}
	res, err := wire.CheckResponse(check, a.Result)
	result.Decision, result.Parts = res.GetDecision(), res.GetParts()
	return err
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
