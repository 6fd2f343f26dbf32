package rpc

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strconv"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/mutant"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server/monitor"
	"github.com/tkcoord/tkcoord/transport"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

// A dispatcher answers calls of the public services: here if this node leads, and
// otherwise by asking the leader. Safe for concurrent use.
type dispatcher struct {
	node    *transport.Node
	relay   *relay
	catalog *catalog
	parent  Parent       // nil without one
	hub     *monitor.Hub // is told what edges did
	traces  *tracing     // nil: none
	log     *slog.Logger
	lenient bool // see Config.Lenient
}

// errLeaderless: this node does not lead and knows no leader.
var errLeaderless = fmt.Errorf("%w, and no leader is known", transport.ErrNotLeader)

// An notInitializedError is errLeaderless at a node that is in no cluster yet. Its text says what
// the node waits for.
type notInitializedError struct{ error }

func (notInitializedError) Unwrap() error { return errLeaderless }

// dispatch answers a call. While there is no leader it waits for one, see patience.
// Errors:
//
//   - one that wraps transport.ErrNotLeader or transport.ErrNotProposed: nothing
//     was done.
//   - transport.ErrOutcomeUnknown: the call may still take effect. It is not
//     repeated where that would count twice, see repeatable.
//   - a status, from here or the leader: the call was refused.
func (d *dispatcher) dispatch(ctx context.Context, c *call) error {
	if d.parent != nil {
		return d.dispatchInRegion(ctx, c)
	}
	return d.dispatchInCluster(ctx, c)
}

// dispatchInCluster is run within this cluster.
func (d *dispatcher) dispatchInCluster(ctx context.Context, c *call) error {
	ctx, cancel, retryUntil := withDispatchTimeout(ctx)
	defer cancel()
	outcomeUnknown := false // an earlier try may have taken effect
	for {
		leaderChanged := d.node.LeaderChanged() // NB: before the node is asked who leads
		err := d.dispatchOnce(ctx, c, leaderChanged)
		if err == nil {
			sendIndexHeaders(ctx, c)
		}
		if outcomeUnknown {
			err = keepOutcomeUnknown(err)
		}
		if err == nil || !canRetry(c, err) || !waitBeforeRetry(ctx, err, leaderChanged, retryUntil) {
			return err
		}
		outcomeUnknown = errors.Is(err, transport.ErrOutcomeUnknown)
	}
}

// sendIndexHeaders sends IndexHeader and ClockHeader to callers that asked for them.
func sendIndexHeaders(ctx context.Context, c *call) {
	if c.index == 0 || metadata.ValueFromIncomingContext(ctx, reason.IndexHeader) == nil {
		return
	}
	// It fails only once the answer is on its way.
	_ = grpc.SetHeader(ctx, metadata.Pairs(
		reason.IndexHeader, strconv.FormatUint(c.index, 10),
		reason.ClockHeader, strconv.FormatInt(int64(c.clock), 10),
	))
}

// dispatchOnce answers a call at the node that leads now. moved is closed when the
// leader changes.
func (d *dispatcher) dispatchOnce(ctx context.Context, c *call, leaderChanged <-chan struct{}) error {
	if c.needs == policy.Peek && mutant.Active(mutant.LocalRead) {
		return d.readReplica(c)
	}
	l, ok := d.node.Leader()
	switch {
	case ok && l.ID == d.node.ID():
		d.executeAsLeader(ctx, c.linger(), c)
		return c.err
	case ok && l.Address != "" && mutant.Active(mutant.CheckTwice):
		return d.forwardTwice(ctx, l.Address, c, leaderChanged)
	case ok && l.Address != "":
		return d.forwardToLeader(ctx, l.Address, c, leaderChanged)
	}
	if why := d.node.Unfounded(); why != nil {
		return notInitializedError{why}
	}
	return errLeaderless
}

// forwardToLeader has the node with this address answer a call.
func (d *dispatcher) forwardToLeader(ctx context.Context, address string, c *call, leaderChanged <-chan struct{}) error {
	w, err := c.toWire(d.traces.encodeSpan(ctx))
	if err != nil {
		return err
	}
	if len(w.Request) > fsm.MaxEntryBytes && c.toCommand != nil && d.catalog.current.Load().require(c) == nil {
		// NB: the leader would refuse most of these, and others would wait meanwhile.
		if _, err := d.buildCommand(c); err != nil {
			return err
		}
	}
	if len(w.Request) > maxForwardedBytes {
		return fmt.Errorf("request of %d bytes, at most %d are passed on to the leader: %w",
			len(w.Request), maxForwardedBytes, transport.ErrTooLarge)
	}
	r, err := d.relay.roundTrip(ctx, address, w, c.isRepeatable(), leaderChanged)
	if err != nil {
		return err
	}
	return c.decodeReply(r)
}

// forwardTwice asks the leader again when it does not answer at once. It is a mistake,
// see mutant.CheckTwice.
func (d *dispatcher) forwardTwice(ctx context.Context, address string, c *call, leaderChanged <-chan struct{}) error {
	short, cancel := context.WithTimeout(ctx, 2*retryDelay)
	defer cancel()
	err := d.forwardToLeader(short, address, c, leaderChanged)
	if errors.Is(err, transport.ErrOutcomeUnknown) && ctx.Err() == nil {
		return d.forwardToLeader(ctx, address, c, leaderChanged)
	}
	return err
}

// canRetry reports whether a call that failed may be tried again.
func canRetry(c *call, err error) bool {
	if errors.Is(err, transport.ErrOutcomeUnknown) {
		return c.isRepeatable()
	}
	return errors.Is(err, transport.ErrNotLeader)
}

const (
	// defaultLeaderWait is how long a call without a deadline waits while there is no
	// leader. An election takes about half a second.
	defaultLeaderWait = 2 * time.Second
	// defaultCallTimeout is how long it waits in all. That is needed only if the
	// leader has the call and does not answer.
	defaultCallTimeout = 4 * time.Second
	// A call with a deadline stops to wait shortly before it, so that the client
	// still gets an answer: a tenth of its time before, and at most responseMargin.
	responseMargin = 100 * time.Millisecond
)

// withDispatchTimeout bounds a call: its context ends when there is no more time for an
// answer, until is when there is no more time for a leader to be found.
func withDispatchTimeout(ctx context.Context) (limited context.Context, cancel context.CancelFunc, retryUntil time.Time) {
	now := time.Now()
	end, ok := ctx.Deadline()
	if !ok {
		limited, cancel = context.WithDeadline(ctx, now.Add(defaultCallTimeout))
		return limited, cancel, now.Add(defaultLeaderWait)
	}
	end = end.Add(-min(responseMargin, end.Sub(now)/10))
	limited, cancel = context.WithDeadline(ctx, end)
	return limited, cancel, end
}

const (
	// retryDelay is the pause before a leader that refused is asked again: it has just
	// been elected, or is no longer the leader.
	retryDelay = 10 * time.Millisecond
	// leaderlessRetryDelay is the pause before a node without a known leader looks again. A new
	// leader ends the pause, but its address may be known only a little later.
	leaderlessRetryDelay = 100 * time.Millisecond
)

// waitBeforeRetry waits until trying again makes sense, and reports whether it does.
func waitBeforeRetry(ctx context.Context, err error, leaderChanged <-chan struct{}, retryUntil time.Time) bool {
	wait := retryDelay
	if errors.Is(err, errLeaderless) {
		wait = leaderlessRetryDelay
	}
	left := time.Until(retryUntil)
	if left <= 0 {
		return false
	}
	t := time.NewTimer(min(wait, left))
	defer t.Stop()
	select {
	case <-ctx.Done():
		return false
	case <-leaderChanged:
	case <-t.C:
	}
	return time.Now().Before(retryUntil)
}
