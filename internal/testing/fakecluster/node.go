package fakecluster

import (
	"cmp"
	"context"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// This file has what the parts of a node need from their cluster; see also package fakenode.

// Execute sends a command to the leader, and lets it wait for recalls for at most maxWait, or for
// as long as at a node if maxWait is 0. It fails at once if the cluster has no leader. Its errors
// are status errors.
func (c *Cluster) Execute(ctx context.Context, cmd fsm.Command, maxWait time.Duration) (wire.Applied, error) {
	return roundTrip(ctx, c, func() (wire.Applied, error) {
		return c.applyAndWait(ctx, cmd, min(cmp.Or(maxWait, maxParkTime), maxParkTime))
	})
}

// Test is like Execute for fsm.Machine.Test.
func (c *Cluster) Test(ctx context.Context, charge *fsm.Charge) ([]strategy.Decision, error) {
	return roundTrip(ctx, c, func() (decisions []strategy.Decision, err error) {
		now := c.Now()
		c.Query(func(m *fsm.Machine) { decisions, err = m.Test(charge, now) })
		return decisions, err
	})
}

// Refund gives the cost of part back to its key. If a recall has no result, the key gets back only what its
// holders have reported.
func (c *Cluster) Refund(ctx context.Context, part fsm.Part, _ []string) error {
	cmd := &fsm.AdjustKey{Policy: part.Policy, Key: part.Key, Kind: fsm.Refund, Amount: part.Cost, Requested: part.Requested}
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
