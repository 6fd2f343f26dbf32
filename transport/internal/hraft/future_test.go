package hraft_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/internal/hraft"
	"github.com/tkcoord/tkcoord/transport/internal/rafttest"
)

func TestMain(m *testing.M) { rafttest.Main(m) }

func TestAwait(t *testing.T) {
	broken := errors.New("broken")
	for _, want := range []error{nil, broken} {
		if err := hraft.Await(t.Context(), rafttest.FutureFunc(func() error { return want })); err != want {
			t.Errorf("await = %v, want %v", err, want)
		}
	}
	why := errors.New("leadership ended")
	ctx, cancel := context.WithCancelCause(t.Context())
	cancel(why)
	never := make(chan struct{})
	defer close(never)
	if err := hraft.Await(ctx, rafttest.FutureFunc(func() error { <-never; return nil })); err != why {
		t.Errorf("await = %v, want %v", err, why)
	}
}

// When Raft shuts down under load, it leaves the futures of committed but unapplied entries
// unresolved (hashicorp/raft#498). Await must still return.
func TestAwaitShutdownUnderLoad(t *testing.T) {
	gate := make(chan struct{})
	c := rafttest.NewCluster(t, 1, func(_ int, n *rafttest.Node) { n.FSM.Gate = gate })
	lead := c[0]
	const waiters = 50
	ctx, cancel := context.WithCancel(t.Context())
	answered := make(chan error, waiters)
	for range waiters {
		f := lead.Apply([]byte("x"), 0)
		go func() { answered <- hraft.Await(ctx, f) }()
	}
	rafttest.PollUntil(t, "all are committed", func() bool { return lead.CommitIndex() >= waiters })
	down := lead.Shutdown()
	close(gate)
	if err := down.Error(); err != nil {
		t.Fatal(err)
	}
	cancel() // as the node does once raft has ended
	lost := 0
	for range waiters {
		select {
		case err := <-answered:
			switch {
			case errors.Is(err, context.Canceled):
				lost++
			case err != nil && !errors.Is(err, raft.ErrRaftShutdown) && !errors.Is(err, raft.ErrLeadershipLost):
				t.Errorf("await = %v", err)
			}
		case <-time.After(10 * time.Second):
			t.Fatal("somebody waits for ever")
		}
	}
	t.Logf("raft never answered %d of %d futures", lost, waiters)
}
