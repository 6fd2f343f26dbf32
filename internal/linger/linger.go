// Package linger lets a remote call go on for a short time after its caller has stopped waiting, so that a late response is not lost.
package linger

import (
	"context"
	"time"
)

// Call returns the result of send, or the error of ctx if ctx ends first.
//
// The context of send has the values of ctx and reports its deadline, so that a server still aims at that deadline, but it ends
// only the time grace after ctx.
func Call[R any](ctx context.Context, grace time.Duration, send func(context.Context) (R, error)) (none R, _ error) {
	if err := ctx.Err(); err != nil {
		return none, err
	}
	type result struct {
		value R
		err   error
	}
	detached, cancel := context.WithCancel(context.WithoutCancel(ctx))
	results := make(chan result, 1)
	go func() {
		defer cancel()
		value, err := send(WithDeadlineOf(detached, ctx))
		results <- result{value, err}
	}()
	select {
	case r := <-results:
		return r.value, r.err
	case <-ctx.Done():
		time.AfterFunc(grace, cancel)
		return none, ctx.Err()
	}
}

// WithDeadlineOf returns a context like ctx that reports the deadline of original until that deadline has passed, and that of ctx
// afterwards. A retry can therefore still be sent, whereas gRPC refuses a context whose deadline is in the past.
func WithDeadlineOf(ctx, original context.Context) context.Context {
	return softDeadline{ctx, original}
}

type softDeadline struct {
	context.Context
	original context.Context
}

func (c softDeadline) Deadline() (time.Time, bool) {
	if deadline, ok := c.original.Deadline(); ok && time.Now().Before(deadline) {
		return deadline, true
	}
	return c.Context.Deadline()
}
