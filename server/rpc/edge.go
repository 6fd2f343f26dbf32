package rpc

import (
	"context"
	"errors"
	"fmt"
	"log/slog"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/capacity"
	"github.com/tkcoord/tkcoord/internal/wire"
	"github.com/tkcoord/tkcoord/transport"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

// Edge serves tkcoord.v1.Edge.
type Edge struct {
	tkcoordv1.UnimplementedEdgeServer
	server     *Server
	dispatcher *dispatcher
	// waiters bounds the calls of Acquire that wait for their turn.
	waiters *capacity.Pool
	log     *slog.Logger
	// drain is closed when the node begins to shut down.
	drain <-chan struct{}
}

// Exchange applies an edge's reports and lease requests for many budgets at once; see edge.proto.
// It does not wait for an election, because the edge retries at another node.
func (e *Edge) Exchange(ctx context.Context, req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
	if err := e.dispatcher.node.Serving(); err != nil {
		return nil, toStatus(fmt.Errorf("%w: %w", errNotServing, err), leaderAddress(e.dispatcher.node), e.log)
	}
	if err := e.dispatcher.checkClusterID(req.ClusterId); err != nil {
		return nil, err
	}
	caller := CallerOf(ctx)
	req.EdgeId = edgeID(&caller, req.EdgeId)
	addRefusals := filterExchange(&caller, req)
	c, err := newCall(ctx, req)
	if err == nil {
		err = e.dispatcher.dispatchOnce(ctx, c, e.dispatcher.node.LeaderChanged())
	}
	at := leaderAddress(e.dispatcher.node)
	if at != "" { // The edge can save a hop by sending its next exchange to the leader.
		_ = grpc.SetHeader(ctx, metadata.Pairs(reason.LeaderHeader, at)) // The header is only a hint.
	}
	if errors.Is(err, transport.ErrTooLarge) {
		err = fmt.Errorf("lease_requests: %w", err)
	}
	if err != nil {
		return nil, toStatus(err, at, e.log)
	}
	res := c.res.(*tkcoordv1.ExchangeResponse)
	addRefusals(res)
	e.dispatcher.catalog.addShadowPolicies(req, res, caller.MayUse)
	return res, nil
}

// Watch streams updates for an edge. They carry the leader's address, the names of changed
// policies and keys, recalls of the edge's credits, and its changed shares of concurrency limits.
func (e *Edge) Watch(req *tkcoordv1.WatchRequest, stream grpc.ServerStreamingServer[tkcoordv1.WatchResponse]) error {
	if err := e.dispatcher.checkClusterID(req.ClusterId); err != nil {
		return err
	}
	caller := CallerOf(stream.Context())
	return e.watch(stream.Context(), edgeID(&caller, req.EdgeId), caller.MayUse, stream.Send)
}

// watch sends updates for a holder until ctx ends or the node shuts down. mayUse reports whether the
// holder may learn the keys of a policy.
func (e *Edge) watch(ctx context.Context, holder string, mayUse func(policy string) bool, send func(*tkcoordv1.WatchResponse) error) error {
	mailbox := e.dispatcher.node.Replica().OpenMailbox(holder)
	defer mailbox.Close()
	keys := newKeyNotifier(e.dispatcher.node.Replica().KeyChanges(), mayUse)
	var last *tkcoordv1.WatchResponse
	for {
		// NB: Take the channels before reading the state, so that no change is missed.
		policies, leader := e.dispatcher.node.Replica().Changed(), e.dispatcher.node.LeaderChanged()
		if next := e.nextUpdate(last, mailbox.Take(), keys); next != nil {
			if last == nil || next.PolicyVersion != last.PolicyVersion {
				next.ShadowPolicies = e.dispatcher.catalog.shadowPolicies(next.PolicyVersion, mayUse)
			}
			if err := send(next); err != nil {
				return err
			}
			last = next
		}
		select {
		case <-policies:
		case <-leader:
		case <-mailbox.Filled():
		case <-keys.changed:
		case <-keys.resume:
		case <-ctx.Done():
			return nil
		case <-e.drain:
			return toStatus(fmt.Errorf("%w: it is shutting down", errNotServing), leaderAddress(e.dispatcher.node), e.log)
		}
	}
}

// maxChangedPolicies bounds the policy names in one update. If more policies have changed, the
// update lists none, which means that any policy may have changed.
const maxChangedPolicies = 1000

// nextUpdate returns the update that follows last, the previous update of the stream, or nil if
// nothing has changed. last is nil for the first update of a stream.
func (e *Edge) nextUpdate(last *tkcoordv1.WatchResponse, mail transport.Mail, keys *keyNotifier) *tkcoordv1.WatchResponse {
	next := &tkcoordv1.WatchResponse{
		Leader:    wireLeader(e.dispatcher.node),
		ClusterId: e.dispatcher.node.Replica().Notice().ClusterID,
		Shares:    wire.PushesToProto(mail.Shares),
		Recalls:   wire.RecallsToProto(mail.Recalls), RecallsMissed: mail.RecallsMissed,
	}
	if next.Leader != nil {
		next.Leader.Address = leaderAddress(e.dispatcher.node)
	}
	keys.addNotices(next)
	if last == nil {
		next.PolicyVersion = e.dispatcher.node.Replica().Notice().PolicyVersion
		return next
	}
	version, names, known := e.dispatcher.node.Replica().ChangedSince(last.PolicyVersion)
	next.PolicyVersion = version
	if known && len(names) <= maxChangedPolicies {
		next.ChangedPolicies = names
	}
	if mail.IsEmpty() && len(next.KeyNotices) == 0 && !next.KeyNoticesMissed && version == last.PolicyVersion &&
		next.Leader.GetAddress() == last.Leader.GetAddress() && next.Leader.GetTerm() == last.Leader.GetTerm() {
		return nil
	}
	return next
}

// wireLeader returns the current leader as a message, or nil if no leader is known.
func wireLeader(n *transport.Node) *tkcoordv1.Leader {
	l, ok := n.Leader()
	if !ok {
		return nil
	}
	return &tkcoordv1.Leader{NodeId: l.ID, Address: l.Address, Term: l.Term}
}

// leaderAddress returns the gRPC address at which a client can find the leader, or "" if no leader is
// known. A lone voter returns "" too: its client has already reached the leader, and the advertised
// address may be wrong for that client, for example behind the port mapping of a container.
func leaderAddress(n *transport.Node) string {
	if n.IsLoneVoter() {
		return ""
	}
	l, _ := n.Leader()
	return l.Address
}
