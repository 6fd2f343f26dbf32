package fakecluster

import (
	"context"
	"crypto/rand"
	"errors"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/api/wire"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// This file has the methods of rpc.Server that the other parts of a node use. Unlike those of
// rpc.Server, CheckStack and Peek fail at once if the cluster has no leader.

// CheckStack charges all of the parts or none, in one command.
func (c *Cluster) CheckStack(ctx context.Context, parts []policy.Part) (strategy.StackDecision, error) {
	res, err := c.check(ctx, wire.CheckRequest(parts), wire.RequestedLimits(parts))
	if err != nil {
		return strategy.StackDecision{}, err
	}
	return wire.StackDecisionFromProto(res), nil
}

// Peek returns the decision that a check with a cost of 1 would get.
func (c *Cluster) Peek(ctx context.Context, name, key string) (strategy.Decision, error) {
	return roundTrip(ctx, c, func() (d strategy.Decision, err error) {
		c.Query(func(m *fsm.Machine) { d, err = m.Peek(name, key, policy.Requested{}, c.Now()) })
		return d, err
	})
}

// retryPause is how long Consume waits before it looks for a leader again.
const retryPause = time.Millisecond

// Consume charges costs that may already be spent, and returns a result for each part. It waits for
// a leader until ctx ends, and charges each part at most once.
func (c *Cluster) Consume(ctx context.Context, parts []policy.Part) []strategy.Consumption {
	req := wire.ConsumeRequest(parts)
	var key fsm.IdempotencyKey
	_, _ = rand.Read(key[:]) // never fails
	handle := func() (*tkcoordv1.ConsumeResponse, error) {
		cmd, err := wire.ConsumeCommand(req)
		if err != nil {
			return nil, err
		}
		wire.SetRequestedLimits(cmd.Parts, wire.RequestedLimits(parts))
		a, err := c.applyAndWait(ctx, &fsm.Idempotent{Key: key, Command: cmd}, maxParkTime)
		if err != nil {
			return nil, err
		}
		return wire.ConsumeResponse(a.Result), nil
	}
	res, err := roundTrip(ctx, c, handle)
	for errors.Is(err, errNoLeader) || errors.Is(err, errResponseLost) {
		time.Sleep(retryPause)
		res, err = roundTrip(ctx, c, handle)
	}
	if err != nil {
		return slices.Repeat([]strategy.Consumption{{Err: err}}, len(parts))
	}
	results := make([]strategy.Consumption, len(parts))
	for i, p := range res.Parts {
		results[i] = wire.ConsumptionFromProto(p)
	}
	return results
}

// Refund gives the cost of part back to its key. If a recall has no result, the key gets back only what its
// holders have reported.
func (c *Cluster) Refund(ctx context.Context, part policy.Part) error {
	cmd := &fsm.AdjustKey{Policy: part.Policy.Name, Key: part.Key, Kind: fsm.Refund, Amount: part.Cost, Requested: part.Requested}
	_, err := roundTrip(ctx, c, func() (wire.Applied, error) {
		a, err := c.applyAndWait(ctx, cmd, maxParkTime)
		if err == nil && a.Result.Wait != nil {
			cmd.NoWait = true
			return c.Apply(cmd)
		}
		return a, err
	})
	return err
}

// Policies returns the current policies, and a channel that is closed when they change.
func (c *Cluster) Policies() (all []*policy.Policy, changed <-chan struct{}) {
	c.mu.Lock()
	defer c.mu.Unlock()
	_, list := c.machine.Policies()
	for i := range list {
		all = append(all, &list[i].Policy)
	}
	return all, c.policiesChanged
}
