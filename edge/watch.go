package edge

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// A broken Watch stream is reopened after a random delay of up to maxWatchRetryDelay, or after
// watchUnimplementedDelay if the node does not implement the RPC. The first delay is well below
// escrow.RecallTimeout, so that the edge still answers a recall in time.
const (
	maxWatchRetryDelay      = 500 * time.Millisecond
	watchUnimplementedDelay = time.Minute
)

// watch keeps a Watch stream open until ctx ends. The stream announces changes of the leader, of
// policies, of keys and of shares, and delivers recalls. Without the stream, the edge learns of all that
// later, from its exchanges and strict checks.
func (e *Edge) watch(ctx context.Context) {
	for first := true; ctx.Err() == nil; first = false {
		err := e.watchOnce(ctx, first)
		pause := retryDelay(err, maxWatchRetryDelay)
		if status.Code(err) == codes.Unimplemented {
			pause = watchUnimplementedDelay
		}
		select {
		case <-time.After(pause):
		case <-ctx.Done():
		}
	}
}

// watchOnce opens one Watch stream and applies its messages until the stream ends. isFirst is true
// for the stream that Open starts.
func (e *Edge) watchOnce(ctx context.Context, isFirst bool) error {
	ctx, cancel := context.WithCancel(ctx) // Canceling the context closes the stream.
	defer cancel()
	address, conn, err := e.nodes.pick()
	if err != nil {
		return err
	}
	e.nodes.setWatch(address, cancel)
	e.mu.Lock()
	req := &tkcoordv1.WatchRequest{EdgeId: e.cfg.EdgeID, ClusterId: e.holder.Owner}
	e.mu.Unlock()
	stream, err := tkcoordv1.NewEdgeClient(conn).Watch(ctx, req)
	if err != nil {
		return err
	}
	for beginsStream := true; ; beginsStream = false {
		m, err := stream.Recv()
		if err != nil {
			return err
		}
		if isFirst && beginsStream { // A new edge has cached nothing that an earlier change could make stale.
			m.KeyNoticesMissed = false
		}
		if err := e.applyWatchEvent(m); err != nil {
			return err
		}
		if e.cfg.onNotice != nil {
			e.cfg.onNotice(m.GetPolicyVersion(), beginsStream)
		}
	}
}

// applyWatchEvent applies one message of the Watch stream. It returns an error, and applies
// nothing, if the message comes from a different cluster.
func (e *Edge) applyWatchEvent(m *tkcoordv1.WatchResponse) error {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.holder.Owner != "" && m.GetClusterId() != e.holder.Owner {
		return &otherClusterError{m.GetClusterId()}
	}
	if at := m.GetLeader().GetAddress(); at != "" {
		e.nodes.followLeader(at)
	}
	e.applyShadowPolicies(m.GetShadowPolicies())
	e.applyPushedShares(m.GetShares())
	e.applyLeaseNotices(m)
	return nil
}

// applyLeaseNotices applies the parts of a message of the Watch stream that concern leases: the changed keys, the recalls
// and the changed policies. e.mu must be held.
func (e *Edge) applyLeaseNotices(m *tkcoordv1.WatchResponse) {
	e.applyKeyNotices(m)
	e.applyRecalls(m)
	if version := m.GetPolicyVersion(); version != e.watchedVersion {
		// The first version on the stream is a change only if an exchange has shown a different
		// one.
		differsFromExchange := e.policyVersion != 0 && e.policyVersion != version
		if e.watchedVersion != 0 || differsFromExchange {
			e.applyPolicyChange(m.GetChangedPolicies(), true)
			e.queue.signal()
		}
		e.watchedVersion = version
	}
}
