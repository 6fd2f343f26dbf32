package rpc

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/wire"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/transport"
)

// executeAsLeader executes independent calls on this node, which is expected to be the leader. It
// proposes all writes together and serves the reads concurrently, after one read barrier. It stores
// the result in each call; the errors are those of dispatch. linger is how long the commands may
// wait to share a log entry with others.
func (d *dispatcher) executeAsLeader(ctx context.Context, linger time.Duration, calls ...*call) {
	if err := d.awaitService(ctx); err != nil {
		for _, c := range calls {
			c.err = err
		}
		return
	}
	policies := d.catalog.current.Load()
	writes := make([]*call, 0, len(calls))
	var reads []*call
	for _, c := range calls {
		switch {
		case c.isRead() || policies.require(c) != nil:
			// NB: An unknown policy is also handled as a read, because only a leader that has
			// passed a read barrier can be sure that the policy does not exist.
			reads = append(reads, c)
		case c.isKeyCall() && d.node.IsClockBehind():
			c.err = errClockBehind
		default:
			writes = append(writes, c)
		}
	}
	var reading sync.WaitGroup
	if len(reads) > 0 {
		reading.Go(func() { d.readAfterBarrier(ctx, reads) })
	}
	d.executeWrites(ctx, linger, policies, writes)
	reading.Wait()
}

// propose proposes the commands of the calls together, and stores the result in each call.
func (d *dispatcher) propose(ctx context.Context, linger time.Duration, calls []*call) {
	// callOf[i] is the call of requests[i].
	requests, callOf := make([]transport.Request, 0, len(calls)), make([]*call, 0, len(calls))
	for _, c := range calls {
		cmd, err := d.buildCommand(c)
		c.err = err
		if cmd != nil {
			requests = append(requests, transport.Request{
				Command: cmd, Keys: c.countKeys(), HighPriority: c.priority == admission.High, Single: c.isSingle(),
			})
			callOf = append(callOf, c)
		}
	}
	if !slices.ContainsFunc(requests, func(r transport.Request) bool { return r.HighPriority }) {
		linger = max(linger, d.gate.Linger())
	}
	begun := time.Now()
	for i, r := range d.node.ProposeAll(ctx, requests, linger) {
		c, a := callOf[i], &r.Applied
		d.traces.recordProposal(d.traceContext(ctx, c), begun, a, r.Err)
		if a.Reached != nil {
			d.node.Bounds().ReportFor(c.owner, a.Reached)
		}
		c.err = r.Err
		if c.err == nil {
			c.err = d.toContractError(c, d.errorOf(a))
		}
		if c.err != nil {
			continue
		}
		c.index, c.clock, c.wait = a.Index, a.Now, a.Wait
		// A repeated call with an idempotency key reports the entry that first decided it.
		if a.First != nil {
			c.index, c.clock = a.First.Index, a.First.Now
		}
		if c.charge != nil {
			c.charged = decide.ResultOf(&a.Result, c.index, c.clock)
		} else {
			c.res, c.err = c.toResponse(d, c.req, a)
		}
	}
}

// errClockBehind is the error of an adjustment that could go into a window that has already ended. Like
// every ErrNotLeader, it makes dispatch try again.
var errClockBehind = fmt.Errorf("%w: the cluster clock has not caught up after an outage yet", transport.ErrNotLeader)

// awaitService returns nil if this node may execute calls as the leader. After an outage it first waits for
// the cluster clock; see transport.Node.AwaitClock. After an error, the calls have had no effect.
func (d *dispatcher) awaitService(ctx context.Context) error {
	if err := d.node.Serving(); err != nil {
		return fmt.Errorf("%w: it does not serve: %w", transport.ErrNotLeader, err)
	}
	if !d.node.IsLeading() {
		return transport.ErrNotLeader
	}
	if !d.node.IsClockBehind() {
		return nil
	}
	admission.Yield(ctx)
	if err := d.node.AwaitClock(ctx); err != nil {
		return fmt.Errorf("%w, because the cluster clock is catching up after an outage: %w", transport.ErrNotProposed, err)
	}
	return nil
}

// buildCommand returns the state machine command for a write whose policy exists. If the call needs
// no command, buildCommand stores the response in c and returns nil.
func (d *dispatcher) buildCommand(c *call) (fsm.Command, error) {
	if c.charge != nil {
		return c.wrapCommand(c.chargeCommand())
	}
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
	if cancel, ok := cmd.(*fsm.CancelReservation); ok {
		if err := d.prepareCancellation(c, cancel.ID); err != nil {
			return nil, err
		}
	}
	if settle, ok := cmd.(*fsm.Settle); ok {
		settle.Owner, settle.DryRun = string(c.reservationOwner), c.dryRun
	}
	if c.isKeyCall() {
		if err := d.confineCounts(c, cmd); err != nil {
			return nil, err
		}
		return c.wrapKeyCommand(cmd), nil
	}
	return c.wrapCommand(cmd)
}

// wrapCommand returns the command for the log that executes cmd on behalf of the caller of c, and
// only once if c has an idempotency key or is an item of a batch.
func (c *call) wrapCommand(cmd fsm.Command) (fsm.Command, error) {
	if c.batch == nil {
		return fsm.OnBehalfOf(c.owner, c.makeIdempotent(cmd)), nil
	}
	cmd, err := wire.SequencedCommand(c.batch, c.position, cmd)
	if err != nil {
		return nil, err
	}
	return fsm.OnBehalfOf(c.owner, cmd), nil
}

// traceContext returns the context in which to trace c. For a forwarded call, the context carries
// the span of the forwarding node.
func (d *dispatcher) traceContext(ctx context.Context, c *call) context.Context {
	if d.traces == nil || len(c.trace) == 0 {
		return ctx
	}
	return d.traces.withRemoteSpan(ctx, c.trace)
}

// awaitReadBarrier confirms that this node is still the leader, and waits until its replica has every acknowledged command.
// Its errors say that the call has had no effect.
func (d *dispatcher) awaitReadBarrier(ctx context.Context) error {
	err := d.node.ReadBarrier(ctx)
	if err != nil && ctx.Err() != nil {
		err = fmt.Errorf("%w: %w", transport.ErrNotProposed, err)
	}
	return err
}

// readAfterBarrier confirms that this node is still the leader, and then serves the calls. Each
// call is either a read, or a write whose policy, according to the catalog, did not exist or did
// not support the operation.
func (d *dispatcher) readAfterBarrier(ctx context.Context, calls []*call) {
	err := d.awaitReadBarrier(ctx)
	d.catalog.refresh()
	policies := d.catalog.current.Load()
	for _, c := range calls {
		c.err = err
		if err == nil {
			c.err = policies.require(c)
		}
		switch {
		case c.err != nil:
		case !c.isRead():
			// The write's policy exists after all. ErrNotLeader causes a retry, which will find the
			// policy in the catalog.
			c.err = fmt.Errorf("%w: the leader has only just learned of the policy", transport.ErrNotLeader)
		default:
			c.err = d.readReplica(c)
		}
	}
}

// readReplica serves a read from this node's replica at the current cluster time. The read is
// linearizable if it follows a read barrier.
func (d *dispatcher) readReplica(c *call) error {
	c.clock = d.node.ClusterTime()
	var err error
	d.node.Replica().Query(func(m *fsm.Machine) {
		c.index = m.Index()
		if c.charge != nil {
			c.clock = max(c.clock, m.Now())
			c.charged.Decisions, err = m.Test(c.charge, c.clock)
		} else {
			c.res, err = c.read(m, c.req, c.clock)
		}
	})
	if res, ok := c.res.(*tkcoordv1.GetKeyResponse); ok && err == nil {
		wire.NameOwnRegion(res.Status, d.node.Cluster())
		d.explainOutage(res.Status)
	}
	return d.toContractError(c, err)
}

// toContractError converts the state machine's error about a policy that has just been deleted or
// changed into the error that the ThrottleKit contract specifies. It returns other errors
// unchanged.
func (d *dispatcher) toContractError(c *call, err error) error {
	if errors.Is(err, fsm.ErrUnknownPolicy) || errors.Is(err, fsm.ErrUnsupported) {
		d.catalog.refresh()
		if contractErr := d.catalog.current.Load().require(c); contractErr != nil {
			return contractErr
		}
	}
	return err
}
