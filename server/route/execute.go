package route

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/transport"
)

// ExecuteRelayed executes calls that a follower has forwarded, together, and stores the result in each; see Call.Err.
// It forwards no call again, so calls cannot loop.
func (r *Router) ExecuteRelayed(ctx context.Context, calls []*Call) {
	// NB: The linger time is 0, because a batch that waited for other commands would occupy one of
	// the few batches that a node may have in flight.
	r.executeAsLeader(ctx, 0, calls...)
}

// executeAsLeader executes independent calls on this node, which is expected to be the leader. It
// proposes all writes together and serves the reads concurrently, after one read barrier. It stores
// the result in each call; the errors are those of dispatchUntilDecided. linger is how long the commands may
// wait to share a log entry with others.
func (r *Router) executeAsLeader(ctx context.Context, linger time.Duration, calls ...*Call) {
	if err := r.awaitService(ctx); err != nil {
		for _, c := range calls {
			c.err = err
		}
		return
	}
	policies := r.catalog.Current()
	writes := make([]*Call, 0, len(calls))
	var reads []*Call
	for _, c := range calls {
		switch {
		case c.Request.isRead() || c.Request.requirePolicies(policies) != nil:
			// NB: An unknown policy is also handled as a read, because only a leader that has
			// passed a read barrier can be sure that the policy does not exist.
			reads = append(reads, c)
		case c.isKeyCall() && r.node.IsClockBehind():
			c.err = errClockBehind
		default:
			writes = append(writes, c)
		}
	}
	var reading sync.WaitGroup
	if len(reads) > 0 {
		reading.Go(func() { r.readAfterBarrier(ctx, reads) })
	}
	r.executeWrites(ctx, linger, policies, writes)
	reading.Wait()
}

// errClockBehind is the error of an adjustment that could go into a window that has already ended. Like
// every ErrNotLeader, it makes dispatchUntilDecided try again.
var errClockBehind = fmt.Errorf("%w: the cluster clock has not caught up after an outage yet", transport.ErrNotLeader)

// awaitService returns nil if this node may execute calls as the leader. After an outage it first waits for
// the cluster clock; see transport.Node.AwaitClock. After an error, the calls have had no effect.
func (r *Router) awaitService(ctx context.Context) error {
	if err := r.node.Serving(); err != nil {
		return fmt.Errorf("%w: it does not serve: %w", transport.ErrNotLeader, err)
	}
	if !r.node.IsLeading() {
		return transport.ErrNotLeader
	}
	if !r.node.IsClockBehind() {
		return nil
	}
	admission.Yield(ctx)
	if err := r.node.AwaitClock(ctx); err != nil {
		return fmt.Errorf("%w, because the cluster clock is catching up after an outage: %w", transport.ErrNotProposed, err)
	}
	return nil
}

// TraceContext returns the context in which to trace c. For a forwarded call, the context carries
// the span of the forwarding node.
func (r *Router) TraceContext(ctx context.Context, c *Call) context.Context {
	if r.traces == nil || len(c.trace) == 0 {
		return ctx
	}
	return r.traces.WithRemoteSpan(ctx, c.trace)
}

// awaitReadBarrier confirms that this node is still the leader, and waits until its replica has every acknowledged command.
// Its errors say that the call has had no effect.
func (r *Router) awaitReadBarrier(ctx context.Context) error {
	err := r.node.ReadBarrier(ctx)
	if err != nil && ctx.Err() != nil {
		err = fmt.Errorf("%w: %w", transport.ErrNotProposed, err)
	}
	return err
}

// readAfterBarrier confirms that this node is still the leader, and then serves the calls. Each
// call is either a read, or a write whose policy, according to the catalog, did not exist or did
// not support the operation.
func (r *Router) readAfterBarrier(ctx context.Context, calls []*Call) {
	err := r.awaitReadBarrier(ctx)
	r.catalog.Refresh()
	policies := r.catalog.Current()
	for _, c := range calls {
		c.err = err
		if err == nil {
			c.err = c.Request.requirePolicies(policies)
		}
		switch {
		case c.err != nil:
		case !c.Request.isRead():
			// The write's policy exists after all. ErrNotLeader causes a retry, which will find the
			// policy in the catalog.
			c.err = fmt.Errorf("%w: the leader has only just learned of the policy", transport.ErrNotLeader)
		default:
			c.err = c.Request.read(r)
		}
	}
}

// readReplica sets c.clock to the current cluster time, and calls read with this node's replica. The read is
// linearizable if it follows a read barrier.
func (r *Router) readReplica(c *Call, read func(*fsm.Machine) error) (err error) {
	c.clock = r.node.ClusterTime()
	r.node.Replica().Query(func(m *fsm.Machine) {
		c.index = m.Index()
		err = read(m)
	})
	return r.toContractError(c, err)
}

// toContractError converts the state machine's error about a policy that has just been deleted or
// changed into the error that the ThrottleKit contract specifies. It returns other errors
// unchanged.
func (r *Router) toContractError(c *Call, err error) error {
	if errors.Is(err, fsm.ErrUnknownPolicy) || errors.Is(err, fsm.ErrUnsupported) {
		r.catalog.Refresh()
		if contractErr := c.Request.requirePolicies(r.catalog.Current()); contractErr != nil {
			return contractErr
		}
	}
	return err
}
