package rpc

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport"
)

// executeAsLeader answers calls that do not depend on each other at this node, which should
// lead, with one wait for all of them. It sets the err of each, to one of those of run.
// patience is that of transport.Proposer.ProposeAll.
func (d *dispatcher) executeAsLeader(ctx context.Context, linger time.Duration, calls ...*call) {
	if err := d.node.Serving(); err != nil {
		for _, c := range calls {
			c.err = fmt.Errorf("%w: it does not serve: %w", transport.ErrNotLeader, err)
		}
		return
	}
	policies := d.catalog.current.Load()
	cmds, callOf := make([]fsm.Command, 0, len(calls)), make([]*call, 0, len(calls)) // the call of each command
	var reads []*call
	for _, c := range calls {
		if c.read != nil || policies.require(c) != nil {
			reads = append(reads, c) // NB: only of a leader that still leads is it true that there is no such policy
			continue
		}
		cmd, err := d.buildCommand(c)
		c.err = err
		if cmd != nil {
			cmds, callOf = append(cmds, cmd), append(callOf, c)
		}
	}
	var reading sync.WaitGroup
	if len(reads) > 0 {
		reading.Go(func() { d.readAfterBarrier(ctx, reads) })
	}
	begun := time.Now()
	for i, r := range d.node.ProposeAll(ctx, cmds, linger) {
		c, a := callOf[i], &r.Applied
		d.traces.recordProposal(d.traceContext(ctx, c), begun, a, r.Err)
		c.err = r.Err
		if c.err == nil {
			c.err = d.toContractError(c, d.checkPending(a))
		}
		if c.err != nil {
			continue
		}
		c.index, c.clock = a.Index, a.Now
		if a.First != nil {
			c.index, c.clock = a.First.Index, a.First.Now
		}
		c.res, c.err = c.toResponse(d, c.req, a)
	}
	reading.Wait()
}

// buildCommand returns the command of a change whose policy is here, nil if the response is
// there already.
func (d *dispatcher) buildCommand(c *call) (fsm.Command, error) {
	cmd, err := c.toCommand(d, c.req)
	if err != nil {
		return nil, err
	}
	if cmd == nil {
		c.res, err = c.toResponse(d, c.req, nil)
		return nil, err
	}
	if err := d.confineSlots(c, cmd); err != nil {
		return nil, err
	}
	return c.makeIdempotent(cmd), nil
}

// traceContext returns the context of who made a call: of one that another node passed on,
// with the span there.
func (d *dispatcher) traceContext(ctx context.Context, c *call) context.Context {
	if d.traces == nil || len(c.trace) == 0 {
		return ctx
	}
	return d.traces.withRemoteSpan(ctx, c.trace)
}

// readAfterBarrier answers calls that read, and those of policies that are not here, after it
// made sure that this node leads.
func (d *dispatcher) readAfterBarrier(ctx context.Context, calls []*call) {
	err := d.node.ReadBarrier(ctx)
	if err != nil && ctx.Err() != nil {
		err = fmt.Errorf("%w: %w", transport.ErrNotProposed, err)
	}
	d.catalog.refresh()
	policies := d.catalog.current.Load()
	for _, c := range calls {
		c.err = err
		if err == nil {
			c.err = policies.require(c)
		}
		switch {
		case c.err != nil:
		case c.read == nil:
			c.err = fmt.Errorf("%w: the policy is new here", transport.ErrNotLeader) // the next try finds it
		default:
			c.err = d.readReplica(c)
		}
	}
}

// readReplica answers a call that changes nothing, at the cluster clock's present. It is
// linearizable after a read barrier.
func (d *dispatcher) readReplica(c *call) error {
	c.clock = d.node.ClusterTime()
	var err error
	d.node.Replica().Query(func(m *fsm.Machine) {
		c.index = m.Index()
		c.res, err = c.read(m, c.req, c.clock)
	})
	return d.toContractError(c, err)
}

// toContractError puts what the state machine says of a policy that was changed a moment
// ago into the words of the contract.
func (d *dispatcher) toContractError(c *call, err error) error {
	if errors.Is(err, fsm.ErrUnknownPolicy) || errors.Is(err, fsm.ErrUnsupported) {
		d.catalog.refresh()
		if no := d.catalog.current.Load().require(c); no != nil {
			return no
		}
	}
	return err
}
