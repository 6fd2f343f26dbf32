package envoy

import (
	"context"
	"sync"
	"time"
)

// A call stops to wait before Envoy does, so that Envoy gets the reason: a fifth of its time before, and at most
// maxMargin. One without a deadline has defaultTimeout.
const (
	maxMargin      = 100 * time.Millisecond
	defaultTimeout = 4 * time.Second
)

// A lazyDeadline is context.WithDeadline that starts its timer only if somebody waits. Calls that are decided
// from credits never do.
type lazyDeadline struct {
	context.Context
	end time.Time

	once   sync.Once
	timed  context.Context
	cancel context.CancelFunc
}

// withEarlyDeadline returns the context in which a call is decided. Call release at the end.
func withEarlyDeadline(ctx context.Context) *lazyDeadline {
	end, ok := ctx.Deadline()
	if !ok {
		end = time.Now().Add(defaultTimeout)
	}
	return &lazyDeadline{Context: ctx, end: end.Add(-min(maxMargin, time.Until(end)/5))}
}

func (c *lazyDeadline) start() context.Context {
	c.once.Do(func() { c.timed, c.cancel = context.WithDeadline(c.Context, c.end) })
	return c.timed
}

func (c *lazyDeadline) Deadline() (time.Time, bool) { return c.end, true }
func (c *lazyDeadline) Done() <-chan struct{}       { return c.start().Done() }
func (c *lazyDeadline) Err() error                  { return c.start().Err() }

func (c *lazyDeadline) release() {
	c.once.Do(func() { c.timed, c.cancel = c.Context, func() {} })
	c.cancel()
}
