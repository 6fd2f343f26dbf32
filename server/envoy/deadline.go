package envoy

import (
	"context"
	"sync"
	"time"
)

// A call stops waiting before Envoy's deadline, so that Envoy receives the reason for the failure.
// The margin is a fifth of the call's remaining time, and at most maxMargin. A call without a
// deadline is treated as if its timeout were defaultTimeout.
const (
	maxMargin      = 100 * time.Millisecond
	defaultTimeout = 4 * time.Second
)

// A lazyDeadline is like the result of context.WithDeadline, but starts its timer only when Done or
// Err is called. Calls that are decided from the node's credits never wait, and so avoid the cost
// of a timer.
type lazyDeadline struct {
	context.Context
	end time.Time

	once   sync.Once
	timed  context.Context
	cancel context.CancelFunc
}

// withEarlyDeadline returns a context that expires shortly before ctx. The caller must call release
// when the call ends.
func withEarlyDeadline(ctx context.Context) *lazyDeadline {
	end, ok := ctx.Deadline()
	if !ok {
		end = time.Now().Add(defaultTimeout)
	}
	return &lazyDeadline{Context: ctx, end: end.Add(-min(maxMargin, time.Until(end)/5))}
}

// start starts the timer on its first call, and returns the context that the timer ends.
func (c *lazyDeadline) start() context.Context {
	c.once.Do(func() { c.timed, c.cancel = context.WithDeadline(c.Context, c.end) })
	return c.timed
}

func (c *lazyDeadline) Deadline() (time.Time, bool) { return c.end, true }
func (c *lazyDeadline) Done() <-chan struct{}       { return c.start().Done() }
func (c *lazyDeadline) Err() error                  { return c.start().Err() }

// release stops the timer if it was started, and otherwise keeps it from starting.
func (c *lazyDeadline) release() {
	c.once.Do(func() { c.timed, c.cancel = c.Context, func() {} })
	c.cancel()
}
