package route

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
	"github.com/tkcoord/tkcoord/transport"
	"github.com/tkcoord/tkcoord/transport/callstream"
)

// errLeaderless means that this node is not the leader and knows of no leader.
var errLeaderless = fmt.Errorf("%w, and no leader is known", transport.ErrNotLeader)

// dispatchUntilDecided has the leader of this cluster execute c. It retries dispatchOnce for as long as a retry is safe
// and time remains. The errors fall into three classes:
//
//   - An error that wraps transport.ErrNotLeader or transport.ErrNotProposed means that the call
//     had no effect.
//   - transport.ErrOutcomeUnknown means that the call may still take effect. A call that could then
//     count twice is not retried; see Call.isRepeatable.
//   - Any other error, from this node or the leader, means that the call was rejected.
func (r *Router) dispatchUntilDecided(ctx context.Context, c *Call) (err error) {
	_, hasDeadline := ctx.Deadline()
	ctx, cancel, retryUntil := WithTimeout(ctx)
	defer cancel()
	if !hasDeadline && r.isCutOff() { // No election is about to end, and a proxy can try another node at once.
		retryUntil = time.Now()
	}
	defer func() {
		if err != nil && decide.IsUndecided(err) {
			r.suspectLeader()
		}
	}()
	// outcomeUnknown is true if an earlier attempt may have taken effect.
	outcomeUnknown := false
	for {
		// NB: Take the channel before looking up the leader, so that no change is missed.
		leaderChanged := r.node.LeaderChanged()
		err = r.dispatchOnce(ctx, c, leaderChanged)
		if outcomeUnknown {
			err = rpcerr.KeepOutcomeUnknown(err)
		}
		if err == nil || !canRetry(c, err) {
			return err
		}
		admission.Yield(ctx)
		if !waitBeforeRetry(ctx, err, leaderChanged, retryUntil) {
			return err
		}
		outcomeUnknown = errors.Is(err, transport.ErrOutcomeUnknown)
		c.mayHaveRun = c.mayHaveRun || outcomeUnknown
	}
}

// dispatchOnce makes one attempt to execute c at the current leader, which may be this node.
// leaderChanged is closed when the leader changes.
func (r *Router) dispatchOnce(ctx context.Context, c *Call, leaderChanged <-chan struct{}) error {
	l, ok := r.node.Leader()
	switch {
	case ok && l.ID == r.node.ID():
		r.executeAsLeader(ctx, c.linger, c)
		return c.err
	case !ok || l.Address == "":
		return r.explainLeaderless()
	}
	return r.forwardToLeader(ctx, l.Address, c, leaderChanged)
}

// dispatchAllOnce is like dispatchOnce for independent, repeatable calls, which usually share one log
// entry. It stores the result in each call.
func (r *Router) dispatchAllOnce(ctx context.Context, calls []*Call) {
	leaderChanged := r.node.LeaderChanged()
	l, ok := r.node.Leader()
	if ok && l.ID == r.node.ID() {
		r.executeAsLeader(ctx, 0, calls...)
		return
	}
	// Queue all calls before waiting for the first one, so that the relay sends them together.
	pending := make([]*callstream.Call, len(calls))
	for i, c := range calls {
		c.err = errLeaderless
		if ok && l.Address != "" {
			pending[i], c.err = r.sendToLeader(ctx, l.Address, c, c.trace)
		}
	}
	for i, c := range calls {
		if c.err == nil {
			c.err = r.awaitReply(ctx, c, pending[i], leaderChanged)
		}
	}
}

// forwardToLeader sends c through the relay to the leader at address, and stores the response in c.
func (r *Router) forwardToLeader(ctx context.Context, address string, c *Call, leaderChanged <-chan struct{}) error {
	pending, err := r.sendToLeader(ctx, address, c, r.traces.EncodeSpan(ctx))
	if err != nil {
		return err
	}
	return r.awaitReply(ctx, c, pending, leaderChanged)
}

// sendToLeader queues c in the relay to the leader at address. trace is the call's encoded span, or nil.
func (r *Router) sendToLeader(ctx context.Context, address string, c *Call, trace []byte) (*callstream.Call, error) {
	w, err := c.encode(trace)
	if err != nil {
		return nil, err
	}
	if incoming.FromContext(ctx).Caller == nil {
		w.GateName = wire.ValidUTF8(admission.CallerName(ctx))
	}
	isLargeWrite := len(w.Request) > fsm.MaxEntryBytes && !c.Request.isRead()
	if isLargeWrite && c.Request.requirePolicies(r.catalog.Current()) == nil {
		// NB: The leader would reject most requests of this size, and sending one delays other
		// calls, so validate it here first.
		if _, err := c.Request.buildCommand(r); err != nil {
			return nil, err
		}
	}
	if len(w.Request) > maxForwardedBytes {
		return nil, fmt.Errorf("request of %d bytes, at most %d can be forwarded to the leader: %w",
			len(w.Request), maxForwardedBytes, transport.ErrTooLarge)
	}
	return r.relays.send(ctx, relayKey{address: address, isSlow: r.isSlow(ctx, c)}, c, w)
}

// awaitReply waits for the leader's reply to c, which sendToLeader has queued, and stores it in c.
func (r *Router) awaitReply(ctx context.Context, c *Call, pending *callstream.Call, leaderChanged <-chan struct{}) error {
	reply, err := awaitRelayed(ctx, pending, c.isRepeatable(), leaderChanged)
	if err != nil {
		return err
	}
	if err := c.decodeReply(reply); err != nil {
		return err
	}
	r.floods.noteDenials(c, r.catalog.Current())
	return nil
}

// canRetry reports whether a call that failed with err may be attempted again.
func canRetry(c *Call, err error) bool {
	if errors.Is(err, transport.ErrOutcomeUnknown) {
		return c.isRepeatable()
	}
	return errors.Is(err, transport.ErrNotLeader)
}

const (
	// DefaultLeaderWait is how long a call without a deadline waits for a leader to be elected. A
	// silent leader is replaced in just over a second.
	DefaultLeaderWait = 2 * time.Second
	// defaultCallTimeout is the total timeout of a call without a deadline. It is reached only if
	// the leader has received the call and does not respond.
	defaultCallTimeout = 4 * time.Second
	// responseMargin bounds the time that is set aside for sending the response. A call with a
	// deadline stops waiting early by a tenth of its remaining time, but by no more than
	// responseMargin, so that the client still gets a response.
	responseMargin = 100 * time.Millisecond
)

// WithTimeout returns a context that ends when a call must stop waiting for its result.
// retryUntil is the time at which the call must stop waiting for a leader.
func WithTimeout(ctx context.Context) (limited context.Context, cancel context.CancelFunc, retryUntil time.Time) {
	now := time.Now()
	end, ok := ctx.Deadline()
	if !ok {
		limited, cancel = context.WithDeadline(ctx, now.Add(defaultCallTimeout))
		return limited, cancel, now.Add(DefaultLeaderWait)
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
