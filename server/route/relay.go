package route

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/transport"
	"github.com/tkcoord/tkcoord/transport/callstream"
)

// These constants bound the stream on which a follower forwards calls to the leader.
const (
	// MaxBatchesInFlight is how many batches may await their replies at once. With only one, a call
	// that just misses a batch would wait for two log entries. With many, the batches would be
	// small. The queue behind them needs no bound of its own, because the gate bounds the calls that can reach it.
	MaxBatchesInFlight = 2
	// A batch is complete once it has MaxBatchCalls calls, maxBatchKeys keys or MaxBatchBytes bytes. Its last call may
	// take it beyond the last two. The batch then still fits into wire.MaxMessage, allowing for 250
	// bytes of overhead per call.
	MaxBatchCalls = 1024
	maxBatchKeys  = 4096
	MaxBatchBytes = 256 << 10
	// maxForwardedBytes bounds the encoded request of a forwarded call. It is twice the maximum
	// size of a log entry.
	maxForwardedBytes = wire.MaxMessage / 2
)

// relays has the streams on which a node forwards calls to leaders, for each priority. It is safe for concurrent use.
type relays [len(admission.Priorities)]*callstream.Pool[relayKey]

// A relayKey identifies one of the streams of a priority.
type relayKey struct {
	// address is that of the leader.
	address string
	// isSlow is true for the stream of the calls that the leader is likely to take longer over. They would otherwise
	// keep the few batches in flight from the other calls.
	isSlow bool
	// isForWaiters is true for the stream of the calls that the leader holds until their turns; see Relay.Wait.
	isForWaiters bool
}

// newRelays returns the relays of a node. maxGather is transport.ProposerConfig.MaxGather.
func newRelays(f *Forwarder, maxGather time.Duration) *relays {
	all := new(relays)
	for _, p := range admission.Priorities {
		opts := relayOptions(p, maxGather)
		all[p] = callstream.NewPool(func(key relayKey) (callstream.Opener, callstream.Options, error) {
			conn, err := f.connFor(destination{key.address, p})
			if err != nil {
				return nil, opts, err
			}
			if key.isForWaiters {
				unbounded := opts
				unbounded.MaxRequestsInFlight, unbounded.MaxGather = 0, 0
				return tkcoordv1.NewRelayClient(conn).Wait, unbounded, nil
			}
			return tkcoordv1.NewRelayClient(conn).Run, opts, nil
		})
	}
	return all
}

func relayOptions(p admission.Priority, maxGather time.Duration) callstream.Options {
	return callstream.Options{
		MaxCalls: MaxBatchCalls, MaxKeys: maxBatchKeys, MaxBytes: MaxBatchBytes, MaxRequestsInFlight: MaxBatchesInFlight,
		MaxGather: maxGather * 2 / 3, // A batch must reach the leader while the leader still waits for it.
		Complete:  func(req *tkcoordv1.ForwardRequest) { req.HighPriority = p == admission.High },
	}
}

func (all *relays) close() {
	for _, pool := range all {
		pool.Close()
	}
}

// largeCallKeys is the number of keys from which a call delays the other calls of its batch noticeably.
const largeCallKeys = maxBatchKeys / 4

// isSlow returns the value of relayKey.isSlow for c, whose context is ctx. It is true for large calls, for the
// requests of flooded keys, and for the calls of callers who are being shed.
func (r *Router) isSlow(ctx context.Context, c *Call) bool {
	isLarge := c.priority == admission.Normal && c.Request.countKeys() >= largeCallKeys
	return isLarge || admission.IsExcess(ctx) || r.mayBeHeld(c)
}

// send queues w, the encoding of c, for the leader, on behalf of the caller in ctx. After an error, the call has no effect.
func (all *relays) send(ctx context.Context, to relayKey, c *Call, w *tkcoordv1.Call) (*callstream.Call, error) {
	stream, err := all[c.priority].Get(to)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", transport.ErrNotLeader, err)
	}
	pending := &callstream.Call{Message: w, Keys: admission.Weigh(w.Request) - admission.CallWeight, MayWait: c.Request.isSingle()}
	if caller := incoming.FromContext(ctx).Caller; caller != nil {
		pending.Caller = caller
	}
	deadline, ok := ctx.Deadline()
	if !ok {
		deadline = time.Now().Add(callstream.MaxTimeout)
	}
	pending.Deadline = deadline.Add(time.Millisecond) // The timeout is rounded down, and the leader must not give up before the caller.
	if stream.Send(pending) != nil {
		return nil, fmt.Errorf("%w: the stream to %s ended", transport.ErrNotLeader, to.address)
	}
	return pending, nil
}

// awaitRelayed waits for the reply to a call that relays.send has queued. If no reply arrives, the error says
// whether the call may have taken effect, as described at Router.dispatchUntilDecided. When leaderChanged is
// closed, awaitRelayed returns at once if the call has not been sent yet or is repeatable.
func awaitRelayed(ctx context.Context, c *callstream.Call, isRepeatable bool, leaderChanged <-chan struct{}) (*tkcoordv1.Reply, error) {
	for {
		select {
		case <-c.Done():
			return explainRelayFailure(c.Result())
		case <-leaderChanged:
			leaderChanged = nil
			if c.Withdraw() {
				return nil, fmt.Errorf("%w: leadership moved", transport.ErrNotLeader)
			}
			if isRepeatable {
				return nil, fmt.Errorf("%w: leadership moved", transport.ErrOutcomeUnknown)
			}
		case <-ctx.Done():
			switch reply, err := c.Abandon(ctx.Err()); {
			case err == nil:
				return reply, nil
			case errors.Is(err, callstream.ErrNotExecuted):
				return nil, fmt.Errorf("%w: %w", transport.ErrNotProposed, context.Cause(ctx))
			}
			return nil, fmt.Errorf("%w: %w", transport.ErrOutcomeUnknown, context.Cause(ctx))
		}
	}
}

// explainRelayFailure converts the error of a call whose stream has ended, and passes on any other result.
func explainRelayFailure(reply *tkcoordv1.Reply, err error) (*tkcoordv1.Reply, error) {
	if broken, ok := errors.AsType[*callstream.BrokenError](err); ok {
		return nil, fmt.Errorf("%w: connection to the leader: %w", transport.ErrOutcomeUnknown, broken.Cause)
	}
	if err != nil {
		return nil, fmt.Errorf("%w: the leader closed the relay stream", transport.ErrNotLeader)
	}
	return reply, nil
}
