package hraft

import (
	"context"
	"time"

	"github.com/hashicorp/raft"
)

// Await returns the error of a future of raft, or ctx's error if that comes
// first. Call it once for a future.
//
// Raft's futures have no context, and some are never answered when raft shuts
// down (hashicorp/raft#498): their timeout is only for raft to accept the
// request. So another goroutine waits for the future, if need be until the
// process ends. There is one for each call: callers must bound how many calls
// they make at once.
//
// ctx's error says nothing about the request, which may still succeed.
func Await(ctx context.Context, f raft.Future) error { return AwaitCall(ctx, f.Error) }

// AwaitCall is Await for calls that may block, such as making a future.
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
