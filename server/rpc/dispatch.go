package rpc

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strconv"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/callstream"
	"github.com/tkcoord/tkcoord/internal/capacity"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/internal/mutant"
	"github.com/tkcoord/tkcoord/internal/policy"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/monitor"
	"github.com/tkcoord/tkcoord/transport"
)

// A dispatcher routes calls to the node that can execute them: this node if it is the leader,
// otherwise the leader, or in a region possibly the parent cluster. It is safe for concurrent use.
type dispatcher struct {
	node    *transport.Node
	relays  *relays
	gate    *admission.Gate
	catalog *catalog
	// forwarder has the connections to the other nodes.
	forwarder *Forwarder
	// waiters bounds the calls that are parked during recalls.
	waiters *capacity.Pool
	// parent is nil in a root cluster.
	parent Parent
	// hub receives the traffic that edges report.
	hub *monitor.Hub
	// decider samples the requests of a region that are not charges.
	decider *decide.Decider
	// traces is nil if tracing is off.
	traces *tracing
	log    *slog.Logger
	// countKeyChange is Config.KeyChanged. It is never nil.
	countKeyChange func(action string, audited bool)
	// lenient is Config.Lenient.
	lenient bool

	// floods has the keys that this node has recently seen denied.
	floods floodTable
	// waitQueues has the edges whose callers wait for keys that this node has denied as the leader.
	waitQueues waitQueueTable
	// localities has the requests that the regions of this cluster have reported.
	localities regionLocalities

	// health is the latest result of deriveServiceHealth, or nil before the first one.
	health atomic.Pointer[health.Report]
	// leaderUnreachedSince is when the first of the probes began that have failed since, or nil.
	leaderUnreachedSince atomic.Pointer[time.Time]
	// callFailed is signaled by suspectLeader.
	callFailed chan struct{}
}

// errLeaderless means that this node is not the leader and knows of no leader.
var errLeaderless = fmt.Errorf("%w, and no leader is known", transport.ErrNotLeader)

// dispatch executes c wherever it must be executed, and stores the response in c.res. While there
// is no leader, dispatch waits for one, within the limits of withDispatchTimeout. The errors fall
// into three classes:
//
//   - An error that wraps transport.ErrNotLeader or transport.ErrNotProposed means that the call
//     had no effect.
//   - transport.ErrOutcomeUnknown means that the call may still take effect. dispatch does not
//     retry a call that could then count twice; see call.isRepeatable.
//   - Any other error, from this node, the leader or the parent, means that the call was rejected.
//
// A call under a policy in shadow mode is allowed even if nobody can decide it. c must not be a
// charge, because package decide chooses the way of those.
func (d *dispatcher) dispatch(ctx context.Context, c *call) error {
	err := d.dispatchToLog(ctx, c)
	if decide.IsUndecided(err) && d.allowInShadow(c) {
		return nil
	}
	return err
}

// dispatchToLog is like dispatch, but has no exception for shadow mode.
func (d *dispatcher) dispatchToLog(ctx context.Context, c *call) error {
	if d.inRegion() {
		return d.dispatchInRegion(ctx, c)
	}
	return d.dispatchInCluster(ctx, c)
}

// dispatchInCluster is like dispatchToLog, but never forwards to the parent cluster.
func (d *dispatcher) dispatchInCluster(ctx context.Context, c *call) error {
	if err := d.dispatchUntilDecided(ctx, c); err != nil {
		return err
	}
	if c.wait != nil {
		if err := d.awaitRecall(ctx, c); err != nil {
			return err
		}
	}
	if c.wait != nil && c.isKeyCall() {
		if err := d.adjustDespiteRecall(ctx, c); err != nil {
			return err
		}
	}
	if res, ok := c.res.(*tkcoordv1.SettleResponse); ok && res.Late { // Like a refund, it may end denials that nodes repeat.
		d.awaitKeyChange(ctx, c)
	}
	sendIndexHeaders(ctx, c.index, c.clock)
	return nil
}

// dispatchUntilDecided retries dispatchOnce for as long as a retry is safe and time remains.
func (d *dispatcher) dispatchUntilDecided(ctx context.Context, c *call) (err error) {
	_, hasDeadline := ctx.Deadline()
	ctx, cancel, retryUntil := withDispatchTimeout(ctx)
	defer cancel()
	if !hasDeadline && d.isCutOff() { // No election is about to end, and a proxy can try another node at once.
		retryUntil = time.Now()
	}
	defer func() {
		if err != nil && decide.IsUndecided(err) {
			d.suspectLeader()
		}
	}()
	// outcomeUnknown is true if an earlier attempt may have taken effect.
	outcomeUnknown := false
	for {
		// NB: Take the channel before looking up the leader, so that no change is missed.
		leaderChanged := d.node.LeaderChanged()
		err = d.dispatchOnce(ctx, c, leaderChanged)
		if outcomeUnknown {
			err = keepOutcomeUnknown(err)
		}
		if err == nil || !canRetry(c, err) {
			return err
		}
		admission.Yield(ctx)
		if !waitBeforeRetry(ctx, err, leaderChanged, retryUntil) {
			return err
		}
		outcomeUnknown = errors.Is(err, transport.ErrOutcomeUnknown)
		if outcomeUnknown {
			c.maySkipLog = false
		}
	}
}

// wantsIndex reports whether the client asks for reason.IndexHeader. It then expects the position
// of its own decision in the log, so its request must not be answered from the cache of denials.
func wantsIndex(ctx context.Context) bool {
	return metadata.ValueFromIncomingContext(ctx, reason.IndexHeader) != nil
}

// sendIndexHeaders sends reason.IndexHeader and reason.ClockHeader if the client asked for them,
// unless index is 0.
func sendIndexHeaders(ctx context.Context, index uint64, at clock.Millis) {
	if index == 0 || !wantsIndex(ctx) {
		return
	}
	// SetHeader fails only if the response has already been sent.
	_ = grpc.SetHeader(ctx, metadata.Pairs(
		reason.IndexHeader, strconv.FormatUint(index, 10),
		reason.ClockHeader, strconv.FormatInt(int64(at), 10),
	))
}

// dispatchOnce makes one attempt to execute c at the current leader, which may be this node.
// leaderChanged is closed when the leader changes.
func (d *dispatcher) dispatchOnce(ctx context.Context, c *call, leaderChanged <-chan struct{}) error {
	if mutant.Active(mutant.LocalRead) && c.charge != nil && c.charge.Operation == policy.Peek {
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
	return d.explainLeaderless()
}

// dispatchAllOnce is like dispatchOnce for independent, repeatable calls, which usually share one log
// entry. It stores the result in each call.
func (d *dispatcher) dispatchAllOnce(ctx context.Context, calls []*call) {
	leaderChanged := d.node.LeaderChanged()
	l, ok := d.node.Leader()
	if ok && l.ID == d.node.ID() {
		d.executeAsLeader(ctx, 0, calls...)
		return
	}
	// Queue all calls before waiting for the first one, so that the relay sends them together.
	pending := make([]*callstream.Call, len(calls))
	for i, c := range calls {
		c.err = errLeaderless
		if ok && l.Address != "" {
			pending[i], c.err = d.sendToLeader(ctx, l.Address, c, c.trace)
		}
	}
	for i, c := range calls {
		if c.err == nil {
			c.err = d.awaitReply(ctx, c, pending[i], leaderChanged)
		}
	}
}

// forwardToLeader sends c through the relay to the leader at address, and stores the response in c.
func (d *dispatcher) forwardToLeader(ctx context.Context, address string, c *call, leaderChanged <-chan struct{}) error {
	pending, err := d.sendToLeader(ctx, address, c, d.traces.encodeSpan(ctx))
	if err != nil {
		return err
	}
	return d.awaitReply(ctx, c, pending, leaderChanged)
}

// sendToLeader queues c in the relay to the leader at address. trace is the call's encoded span, or nil.
func (d *dispatcher) sendToLeader(ctx context.Context, address string, c *call, trace []byte) (*callstream.Call, error) {
	if callerIn(ctx) == nil {
		c.gateName = validUTF8(admission.CallerName(ctx))
	}
	w, err := c.toWire(trace)
	if err != nil {
		return nil, err
	}
	if len(w.Request) > fsm.MaxEntryBytes && c.toCommand != nil && d.catalog.current.Load().require(c) == nil {
		// NB: The leader would reject most requests of this size, and sending one delays other
		// calls, so validate it here first.
		if _, err := d.buildCommand(c); err != nil {
			return nil, err
		}
	}
	if len(w.Request) > maxForwardedBytes {
		return nil, fmt.Errorf("request of %d bytes, at most %d can be forwarded to the leader: %w",
			len(w.Request), maxForwardedBytes, transport.ErrTooLarge)
	}
	return d.relays.send(ctx, relayKey{address, d.isSlow(ctx, c)}, c, w)
}

// awaitReply waits for the leader's reply to c, which sendToLeader has queued, and stores it in c.
func (d *dispatcher) awaitReply(ctx context.Context, c *call, pending *callstream.Call, leaderChanged <-chan struct{}) error {
	r, err := awaitRelayed(ctx, pending, c.isRepeatable(), leaderChanged)
	if err != nil {
		return err
	}
	if err := c.decodeReply(r); err != nil {
		return err
	}
	d.floods.noteDenials(c, d.catalog.current.Load())
	return nil
}

// forwardTwice is the deliberate bug mutant.CheckTwice. It forwards a call again if the leader does
// not respond quickly, even if the call is not repeatable.
func (d *dispatcher) forwardTwice(ctx context.Context, address string, c *call, leaderChanged <-chan struct{}) error {
	short, cancel := context.WithTimeout(ctx, 2*retryDelay)
	defer cancel()
	err := d.forwardToLeader(short, address, c, leaderChanged)
	if errors.Is(err, transport.ErrOutcomeUnknown) && ctx.Err() == nil {
		return d.forwardToLeader(ctx, address, c, leaderChanged)
	}
	return err
}

// canRetry reports whether a call that failed with err may be attempted again.
func canRetry(c *call, err error) bool {
	if errors.Is(err, transport.ErrOutcomeUnknown) {
		return c.isRepeatable()
	}
	return errors.Is(err, transport.ErrNotLeader)
}

const (
	// defaultLeaderWait is how long a call without a deadline waits for a leader to be elected. A
	// silent leader is replaced in just over a second.
	defaultLeaderWait = 2 * time.Second
	// defaultCallTimeout is the total timeout of a call without a deadline. It is reached only if
	// the leader has received the call and does not respond.
	defaultCallTimeout = 4 * time.Second
	// responseMargin bounds the time that is set aside for sending the response. A call with a
	// deadline stops waiting early by a tenth of its remaining time, but by no more than
	// responseMargin, so that the client still gets a response.
	responseMargin = 100 * time.Millisecond
)

// withDispatchTimeout returns a context that ends when a call must stop waiting for its result.
// retryUntil is the time at which the call must stop waiting for a leader.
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
	// retryDelay is the pause before a retry when a leader is known. A leader fails a call if it
	// has just been elected or has just lost leadership.
	retryDelay = 10 * time.Millisecond
	// leaderlessRetryDelay is the pause before a retry when no leader is known. A change of leader
	// ends the pause early, but the new leader's address may become known only a little later.
	leaderlessRetryDelay = 100 * time.Millisecond
)

// waitBeforeRetry pauses after an attempt that failed with err, until the retry delay has passed or
// the leader has changed. It reports whether there is still time for another attempt.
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
