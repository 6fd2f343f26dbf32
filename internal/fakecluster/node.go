package fakecluster

import (
	"context"
	"crypto/rand"
	"errors"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/api/wire"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// This file has the methods of rpc.Server that the other parts of a node use. Unlike those of
// rpc.Server, CheckStrict, CheckStack and Peek fail at once if the cluster has no leader.

// CheckStrict makes one check at the leader, and returns the decision with its cluster time.
func (c *Cluster) CheckStrict(ctx context.Context, policy, key string, cost int64) (strategy.Decision, clock.Millis, error) {
	res, now, err := c.check(ctx, &throttlekitv1.CheckRequest{Policy: policy, Key: key, Cost: cost})
	if err != nil {
		return strategy.Decision{}, 0, err
	}
	return wire.DecisionFromProto(res.Decision), now, nil
}

// CheckStack charges all of the parts or none, in one command.
func (c *Cluster) CheckStack(ctx context.Context, parts []policy.Part) (strategy.StackDecision, error) {
	res, err := c.Check(ctx, wire.CheckRequest(parts))
	if err != nil {
		return strategy.StackDecision{}, err
	}
	return wire.StackDecisionFromProto(res), nil
}

// Peek returns the decision that a check with a cost of 1 would get.
func (c *Cluster) Peek(ctx context.Context, policy, key string) (strategy.Decision, error) {
	return roundTrip(ctx, c, func() (d strategy.Decision, err error) {
		c.Query(func(m *fsm.Machine) { d, err = m.Peek(policy, key, c.Now()) })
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
		a, err := c.Apply(&fsm.Idempotent{Key: key, Command: cmd})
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

// followerLag is how long after the leader a follower applies an entry.
const followerLag = 25 * time.Millisecond

// OnRecall arranges for recall to be called, with the lag of a follower, whenever the log asks the
// nodes to return their credits for a key.
func (c *Cluster) OnRecall(recall func(policy, key string)) {
	c.Subscribe(func(_ []byte, out *fsm.Outcome) {
		for _, r := range out.Recalls {
			time.AfterFunc(followerLag, func() { recall(r.Policy, r.Key) })
		}
	})
}
