package hraft

import (
	"context"
	"time"

	"github.com/hashicorp/raft"
)

// Await waits for a Raft future and returns its error, or returns ctx's error if ctx ends first.
// Call it at most once for each future.
//
// Raft's futures take no context, their timeout covers only the wait for Raft to accept the
// request, and some are never resolved when Raft shuts down (hashicorp/raft#498). So Await waits in
// a separate goroutine, which may live until the process exits. Callers must therefore bound the
// number of concurrent calls.
//
// If Await returns ctx's error, the request may still succeed.
func Await(ctx context.Context, f raft.Future) error { return AwaitCall(ctx, f.Error) }

// AwaitCall is like Await for any call that may block, such as one that creates a future.
func AwaitCall(ctx context.Context, call func() error) error {
	answer := make(chan error, 1)
	go func() { answer <- call() }()
	select {
	case err := <-answer:
		return err
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

const pollInterval = 2 * time.Millisecond

// Poll waits until cond returns true, or returns ctx's error. It is for short waits on state whose
// changes Raft does not signal, such as the commit index.
func Poll(ctx context.Context, cond func() bool) error {
	t := time.NewTicker(pollInterval)
	defer t.Stop()
	for !cond() {
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-t.C:
		}
	}
	return nil
}
