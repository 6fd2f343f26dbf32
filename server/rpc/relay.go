package rpc

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/transport"
)

// A relay passes calls on to other nodes. All calls to one node share a stream. While
// batches are under way, new calls are collected for the next batch, so that a call
// costs less when there are many. Safe for concurrent use.
type relay struct {
	forwarder *Forwarder
	log       interface{ Debug(string, ...any) }

	mu      sync.Mutex // guards the rest
	streams map[string]*relayStream
	ctx     context.Context // of the streams; ends with close
	stop    context.CancelFunc
	running sync.WaitGroup
}

// newRelay returns a relay without streams.
func newRelay(f *Forwarder, log interface{ Debug(string, ...any) }) *relay {
	r := &relay{forwarder: f, log: log, streams: make(map[string]*relayStream)}
	r.ctx, r.stop = context.WithCancel(context.Background())
	return r
}

// close ends all streams. Calls under way have an unknown outcome.
func (r *relay) close() {
	r.mu.Lock()
	r.stop()
	r.mu.Unlock()
	r.running.Wait()
}

// roundTrip passes a call on for the caller in ctx to the node with this address, and returns its reply. Its errors
// are those of door.dispatch for a call without an answer. moved is closed when the leader
// changes: then do returns at once if the call was not sent yet or may be repeated.
func (r *relay) roundTrip(
	ctx context.Context, address string, c *tkcoordv1.Call, repeatable bool, leaderChanged <-chan struct{},
) (*tkcoordv1.Reply, error) {
	w := &pendingCall{call: c, caller: callerIn(ctx), done: make(chan relayResult, 1)}
	var ok bool
	w.deadline, ok = ctx.Deadline()
	if !ok {
		w.deadline = time.Now().Add(maxBatchTimeout)
	}
	l, err := r.streamTo(address)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", transport.ErrNotLeader, err)
	}
	if !l.enqueue(w) {
		return nil, fmt.Errorf("%w: the stream to %s ended", transport.ErrNotLeader, address)
	}
	for {
		select {
		case p := <-w.done:
			return p.reply, p.err
		case <-leaderChanged:
			leaderChanged = nil
			if w.claimed.CompareAndSwap(false, true) { // it was not sent
				return nil, fmt.Errorf("%w: leadership moved", transport.ErrNotLeader)
			}
			if repeatable {
				return nil, fmt.Errorf("%w: leadership moved", transport.ErrOutcomeUnknown)
			}
		case <-ctx.Done():
			if w.claimed.CompareAndSwap(false, true) { // it was not sent
				return nil, fmt.Errorf("%w: %w", transport.ErrNotProposed, context.Cause(ctx))
			}
			return nil, fmt.Errorf("%w: %w", transport.ErrOutcomeUnknown, context.Cause(ctx))
		}
	}
}

// streamTo returns the line to a node, a new one if there is none.
func (r *relay) streamTo(address string) (*relayStream, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if l := r.streams[address]; l != nil {
		return l, nil
	}
	if r.ctx.Err() != nil {
		return nil, errors.New("this node is shutting down")
	}
	conn, err := r.forwarder.ConnTo(address)
	if err != nil {
		return nil, err
	}
	l := newRelayStream()
	r.streams[address] = l
	r.running.Go(func() {
		err := l.run(r.ctx, tkcoordv1.NewRelayClient(conn))
		r.mu.Lock()
		delete(r.streams, address)
		r.mu.Unlock()
		l.failPending(err)
		r.log.Debug("relay ended", "to", address, "err", err)
	})
	return l, nil
}
