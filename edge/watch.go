package edge

import (
	"context"
	"math/rand/v2"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// A broken stream is opened again after at most this time. A node that does not
// know the call is asked again after watchUnimplementedDelay.
const (
	maxWatchRetryDelay      = time.Second
	watchUnimplementedDelay = time.Minute
)

// watch keeps a stream of changes of the leader, of policies and of shares. Without it the
// edge learns the same from its answers, only later.
func (e *Edge) watch(ctx context.Context) {
	for ctx.Err() == nil {
		err := e.watchOnce(ctx)
		pause := rand.N(maxWatchRetryDelay)
		if status.Code(err) == codes.Unimplemented {
			pause = watchUnimplementedDelay
		}
		select {
		case <-time.After(pause):
		case <-ctx.Done():
		}
	}
}

// watchOnce handles the messages of one stream until it ends.
func (e *Edge) watchOnce(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx) // ends the stream
	defer cancel()
	_, conn, err := e.nodes.pick()
	if err != nil {
		return err
	}
	e.mu.Lock()
	req := &tkcoordv1.WatchRequest{EdgeId: e.cfg.EdgeID, ClusterId: e.holder.Owner}
	e.mu.Unlock()
	stream, err := tkcoordv1.NewEdgeClient(conn).Watch(ctx, req)
	if err != nil {
		return err
	}
	for {
		m, err := stream.Recv()
		if err != nil {
			return err
		}
		if err := e.applyWatchEvent(m); err != nil {
			return err
		}
	}
}

// applyWatchEvent handles one message. It ignores messages from another cluster than this
// edge's.
func (e *Edge) applyWatchEvent(m *tkcoordv1.WatchResponse) error {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.holder.Owner != "" && m.GetClusterId() != e.holder.Owner {
		return &otherClusterError{m.GetClusterId()}
	}
	if at := m.GetLeader().GetAddress(); at != "" {
		e.nodes.followLeader(at)
	}
	e.applyPushedShares(m.GetShares())
	if version := m.GetPolicyVersion(); version != e.watchedVersion {
		if e.watchedVersion != 0 || e.policyVersion != 0 && e.policyVersion != version {
			e.applyPolicyChange(m.GetChangedPolicies(), true)
			e.queue.signal()
		}
		e.watchedVersion = version
	}
	return nil
}
