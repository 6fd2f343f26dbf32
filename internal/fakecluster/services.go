package fakecluster

import (
	"context"
	"crypto/sha256"
	"fmt"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/api/wire"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"google.golang.org/protobuf/proto"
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
		a, err := c.Apply(idempotent(cmd, req.Policy, req.IdempotencyKey))
		if err != nil {
			return nil, err
		}
		now = a.Now
		return wire.CheckResponse(req, a.Result)
	})
	return res, now, err
}

// Debit serves RateLimiter.Debit.
func (c *Cluster) Debit(ctx context.Context, req *throttlekitv1.DebitRequest) (*throttlekitv1.DebitResponse, error) {
	return roundTrip(ctx, c, func() (*throttlekitv1.DebitResponse, error) {
		a, err := c.Apply(idempotent(wire.DebitCommand(req), req.Policy, req.IdempotencyKey))
		if err != nil {
			return nil, err
		}
		return wire.DebitResponse(a.Result), nil
	})
}

// idempotent wraps a command so that it is executed only once for each idempotency key. As on a
// real node, the key is scoped to the kind of command and the policy, and an empty key has no effect.
func idempotent(cmd fsm.Command, policy, key string) fsm.Command {
	if key == "" {
		return cmd
	}
	sum := sha256.Sum256(fmt.Appendf(nil, "%T %q %q", cmd, policy, key))
	return &fsm.Idempotent{Key: fsm.IdempotencyKey(sum[:]), Command: cmd}
}
