package rpc

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/transport"
)

// A relay forwards the calls of one priority to other nodes. All calls to the same node share one relayStream. While
// earlier batches are in flight, new calls accumulate into the next batch, so the cost per call
// falls as the load rises. A relay is safe for concurrent use.
type relay struct {
	forwarder *Forwarder
	priority  admission.Priority
	maxGather time.Duration
	log       interface{ Debug(string, ...any) }

	mu sync.Mutex // guards the fields below
	// streams is keyed by the address of the other node.
	streams map[string]*relayStream
	// ctx is the context of all streams. The method close cancels it.
	ctx     context.Context
	stop    context.CancelFunc
	running sync.WaitGroup
}

// relays holds a node's relays. The leader replies to a batch as a whole, so calls that must not wait
// for each other need different relays.
type relays struct {
	// slow is for the calls that the leader is likely to take longer over: large calls, the requests of flooded keys, and the
	// calls of callers who are being shed. regular is for all others. Both are indexed by priority.
	regular, slow [len(admission.Priorities)]*relay
}

// newRelays returns the relays of a node. maxGather is transport.ProposerConfig.MaxGather.
func newRelays(f *Forwarder, maxGather time.Duration, log interface{ Debug(string, ...any) }) *relays {
	all := new(relays)
	maxGather = maxGather * 2 / 3 // A batch must reach the leader while the leader still waits for it.
	for _, p := range admission.Priorities {
		all.regular[p], all.slow[p] = newRelay(f, p, maxGather, log), newRelay(f, p, maxGather, log)
	}
	return all
}

// largeCallKeys is the number of keys from which a call delays the other calls of its batch noticeably.
const largeCallKeys = maxBatchKeys / 4

// pick returns the relay for c, whose context is ctx. mayBeHeld is true if the leader may hold c as part of a flood.
func (all *relays) pick(ctx context.Context, c *call, mayBeHeld bool) *relay {
	if mayBeHeld || admission.IsExcess(ctx) || c.priority == admission.Normal && c.countKeys() >= largeCallKeys {
		return all.slow[c.priority]
	}
	return all.regular[c.priority]
}

func (all *relays) isBacklogged(p admission.Priority) bool {
	return all.regular[p].isBacklogged() || all.slow[p].isBacklogged()
}

func (all *relays) close() {
	for _, p := range admission.Priorities {
		all.regular[p].close()
		all.slow[p].close()
	}
}

// newRelay returns a relay that opens its streams on demand.
func newRelay(f *Forwarder, p admission.Priority, maxGather time.Duration, log interface{ Debug(string, ...any) }) *relay {
	r := &relay{forwarder: f, priority: p, maxGather: maxGather, log: log, streams: make(map[string]*relayStream)}
	r.ctx, r.stop = context.WithCancel(context.Background())
	return r
}

// close ends all streams and waits for their goroutines. Calls in flight fail with an unknown
// outcome.
func (r *relay) close() {
	r.mu.Lock()
	r.stop()
	r.mu.Unlock()
	r.running.Wait()
}

// send queues c for the node at address, on behalf of the caller in ctx. After an error, the call has
// no effect. isSingle is the result of call.isSingle.
func (r *relay) send(ctx context.Context, address string, c *tkcoordv1.Call, isSingle bool) (*pendingCall, error) {
	w := &pendingCall{call: c, isSingle: isSingle, caller: callerIn(ctx), done: make(chan relayResult, 1)}
	var ok bool
	w.deadline, ok = ctx.Deadline()
	if !ok {
		w.deadline = time.Now().Add(maxBatchTimeout)
	}
	stream, err := r.streamTo(address)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", transport.ErrNotLeader, err)
	}
	if !stream.enqueue(w) {
		return nil, fmt.Errorf("%w: the stream to %s ended", transport.ErrNotLeader, address)
	}
	return w, nil
}

// await waits for the reply to a call that relay.send has queued. If no reply arrives, the error says
// whether the call may have taken effect, as described at dispatcher.dispatch. When leaderChanged is
// closed, await returns at once if the call has not been sent yet or is repeatable.
func (w *pendingCall) await(ctx context.Context, repeatable bool, leaderChanged <-chan struct{}) (*tkcoordv1.Reply, error) {
	for {
		select {
		case p := <-w.done:
			return p.reply, p.err
		case <-leaderChanged:
			leaderChanged = nil
			if w.claimed.CompareAndSwap(false, true) { // The call was not sent, and now never will be.
				return nil, fmt.Errorf("%w: leadership moved", transport.ErrNotLeader)
			}
			if repeatable {
				return nil, fmt.Errorf("%w: leadership moved", transport.ErrOutcomeUnknown)
			}
		case <-ctx.Done():
			if w.claimed.CompareAndSwap(false, true) { // The call was not sent, and now never will be.
				return nil, fmt.Errorf("%w: %w", transport.ErrNotProposed, context.Cause(ctx))
			}
			return nil, fmt.Errorf("%w: %w", transport.ErrOutcomeUnknown, context.Cause(ctx))
		}
	}
}

// isBacklogged reports whether the last batch of any stream had no room for all queued calls.
func (r *relay) isBacklogged() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, stream := range r.streams {
		if stream.overflowed.Load() {
			return true
		}
	}
	return false
}

// streamTo returns the stream to the node at address, and opens one if necessary.
func (r *relay) streamTo(address string) (*relayStream, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if stream := r.streams[address]; stream != nil {
		return stream, nil
	}
	if r.ctx.Err() != nil {
		return nil, errors.New("this node is shutting down")
	}
	conn, err := r.forwarder.connFor(route{address, r.priority})
	if err != nil {
		return nil, err
	}
	stream := newRelayStream(r.priority, r.maxGather)
	r.streams[address] = stream
	r.running.Go(func() {
		err := stream.run(r.ctx, tkcoordv1.NewRelayClient(conn))
		r.mu.Lock()
		delete(r.streams, address)
		r.mu.Unlock()
		stream.failPending(err)
		r.log.Debug("relay ended", "to", address, "err", err)
	})
	return stream, nil
}
