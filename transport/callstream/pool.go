package callstream

import (
	"context"
	"errors"
	"sync"
)

// A Pool has at most one open Stream for each key. When a stream ends, the next call for its key opens another.
// A Pool is safe for concurrent use.
type Pool[K comparable] struct {
	// connect returns the way to open the stream of a key, and its options.
	connect func(K) (Opener, Options, error)
	// ctx is the context of all streams. Close cancels it.
	ctx     context.Context
	cancel  context.CancelFunc
	running sync.WaitGroup

	mu      sync.Mutex // guards streams
	streams map[K]*Stream
}

// NewPool returns an empty pool. It calls connect, which must not block, for each stream that it opens.
func NewPool[K comparable](connect func(K) (Opener, Options, error)) *Pool[K] {
	p := &Pool[K]{connect: connect, streams: make(map[K]*Stream)}
	p.ctx, p.cancel = context.WithCancel(context.Background())
	return p
}

var errClosed = errors.New("this node is shutting down")

// Get returns the stream of a key, and opens one if necessary. It fails if connect does, or after Close.
func (p *Pool[K]) Get(key K) (*Stream, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if s := p.streams[key]; s != nil {
		return s, nil
	}
	if p.ctx.Err() != nil {
		return nil, errClosed
	}
	open, opts, err := p.connect(key)
	if err != nil {
		return nil, err
	}
	s := newStream(opts)
	p.streams[key] = s
	p.running.Go(func() {
		err := s.run(p.ctx, open)
		p.mu.Lock()
		delete(p.streams, key)
		p.mu.Unlock()
		s.failPending(err)
	})
	return s, nil
}

// IsBacklogged reports whether the last request of any stream had no room for all queued calls.
func (p *Pool[K]) IsBacklogged() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, s := range p.streams {
		if s.isOverflowing.Load() {
			return true
		}
	}
	return false
}

// Close ends all streams and waits for their goroutines. Calls in flight fail with an unknown outcome.
func (p *Pool[K]) Close() {
	p.mu.Lock()
	p.cancel()
	p.mu.Unlock()
	p.running.Wait()
}
