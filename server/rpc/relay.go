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
	forward *Forwarder
	log     interface{ Debug(string, ...any) }

	mu    sync.Mutex // guards the rest
	lines map[string]*line
	ctx   context.Context // of the streams; ends with close
	stop  context.CancelFunc
	work  sync.WaitGroup
}

// newRelay returns a relay without streams.
func newRelay(f *Forwarder, log interface{ Debug(string, ...any) }) *relay {
	r := &relay{forward: f, log: log, lines: make(map[string]*line)}
	r.ctx, r.stop = context.WithCancel(context.Background())
	return r
}

// close ends all streams. Calls under way have an unknown outcome.
func (r *relay) close() {
	r.mu.Lock()
	r.stop()
	r.mu.Unlock()
	r.work.Wait()
}

// do passes a call on for the caller in ctx to the node with this address, and returns its reply. Its errors
// are those of door.run for a call without an answer. moved is closed when the leader
// changes: then do returns at once if the call was not sent yet or may be repeated.
func (r *relay) do(
	ctx context.Context, address string, c *tkcoordv1.Call, repeatable bool, moved <-chan struct{},
) (*tkcoordv1.Reply, error) {
	w := &waiter{call: c, caller: callerIn(ctx), done: make(chan passed, 1)}
	var ok bool
	w.until, ok = ctx.Deadline()
	if !ok {
		w.until = time.Now().Add(longestRelayed)
	}
	l, err := r.line(address)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", transport.ErrNotLeader, err)
	}
	if !l.add(w) {
		return nil, fmt.Errorf("%w: the stream to %s ended", transport.ErrNotLeader, address)
	}
	for {
		select {
		case p := <-w.done:
			return p.reply, p.err
		case <-moved:
			moved = nil
			if w.taken.CompareAndSwap(false, true) { // it was not sent
				return nil, fmt.Errorf("%w: leadership moved", transport.ErrNotLeader)
			}
			if repeatable {
				return nil, fmt.Errorf("%w: leadership moved", transport.ErrOutcomeUnknown)
			}
		case <-ctx.Done():
			if w.taken.CompareAndSwap(false, true) { // it was not sent
				return nil, fmt.Errorf("%w: %w", transport.ErrNotProposed, context.Cause(ctx))
			}
			return nil, fmt.Errorf("%w: %w", transport.ErrOutcomeUnknown, context.Cause(ctx))
		}
	}
}

// line returns the line to a node, a new one if there is none.
func (r *relay) line(address string) (*line, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if l := r.lines[address]; l != nil {
		return l, nil
	}
	if r.ctx.Err() != nil {
		return nil, errors.New("this node is shutting down")
	}
	conn, err := r.forward.To(address)
	if err != nil {
		return nil, err
	}
	l := newLine()
	r.lines[address] = l
	r.work.Go(func() {
		err := l.run(r.ctx, tkcoordv1.NewRelayClient(conn))
		r.mu.Lock()
		delete(r.lines, address)
		r.mu.Unlock()
		l.end(err)
		r.log.Debug("relay ended", "to", address, "err", err)
	})
	return l, nil
}
