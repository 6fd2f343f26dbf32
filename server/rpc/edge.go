package rpc

import (
	"context"
	"errors"
	"fmt"
	"log/slog"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/api/wire"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

// Edge serves tkcoord.v1.Edge.
type Edge struct {
	tkcoordv1.UnimplementedEdgeServer
	door  *door
	log   *slog.Logger
	drain <-chan struct{} // closed when the node begins to shut down
}

// Exchange settles many budgets of one edge, see edge.proto. It does not wait for a
// leader: the edge asks another node.
func (e *Edge) Exchange(ctx context.Context, req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
	if err := e.door.node.Serving(); err != nil {
		return nil, toStatus(fmt.Errorf("%w: %w", errNotServing, err), leaderAddress(e.door.node), e.log)
	}
	if err := e.door.concerns(req.ClusterId); err != nil {
		return nil, err
	}
	caller := CallerOf(ctx)
	req.EdgeId = edgeID(&caller, req.EdgeId)
	refuse := bar(&caller, req)
	c, err := newCall(ctx, req)
	if err == nil {
		err = e.door.try(ctx, c, e.door.node.LeaderChanged())
	}
	at := leaderAddress(e.door.node)
	if at != "" { // whom to ask next time, which saves a hop
		_ = grpc.SetHeader(ctx, metadata.Pairs(reason.LeaderHeader, at)) // only a hint
	}
	if errors.Is(err, transport.ErrTooLarge) {
		err = fmt.Errorf("asks: %w", err)
	}
	if err != nil {
		return nil, toStatus(err, at, e.log)
	}
	res := c.res.(*tkcoordv1.ExchangeResponse)
	refuse(res)
	return res, nil
}

// Watch streams the address of the leader, the names of policies that changed, and shares
// of the edge that did.
func (e *Edge) Watch(req *tkcoordv1.WatchRequest, stream grpc.ServerStreamingServer[tkcoordv1.WatchResponse]) error {
	if err := e.door.concerns(req.ClusterId); err != nil {
		return err
	}
	caller := CallerOf(stream.Context())
	return e.watch(stream.Context(), edgeID(&caller, req.EdgeId), stream.Send)
}

// watch sends news to a holder until ctx ends.
func (e *Edge) watch(ctx context.Context, holder string, send func(*tkcoordv1.WatchResponse) error) error {
	shares := e.door.node.Replica().OpenMailbox(holder)
	defer shares.Close()
	var told *tkcoordv1.WatchResponse
	for {
		// NB: the channels are taken before the state is read, so that no change
		// falls between.
		policies, leader := e.door.node.Replica().Changed(), e.door.node.LeaderChanged()
		if next := e.news(told, shares.Take()); next != nil {
			if err := send(next); err != nil {
				return err
			}
			told = next
		}
		select {
		case <-policies:
		case <-leader:
		case <-shares.Filled():
		case <-ctx.Done():
			return nil
		case <-e.drain:
			return toStatus(fmt.Errorf("%w: it is shutting down", errNotServing), leaderAddress(e.door.node), e.log)
		}
	}
}

// maxChanged bounds the names in one message; more become "all of them".
const maxChanged = 1000

// news returns what changed since the message told, nil if nothing did.
func (e *Edge) news(told *tkcoordv1.WatchResponse, pushes []fsm.Push) *tkcoordv1.WatchResponse {
	next := &tkcoordv1.WatchResponse{
		Leader:    wireLeader(e.door.node),
		ClusterId: e.door.node.Replica().Notice().ClusterID,
		Shares:    wire.PushesToProto(pushes),
	}
	if told == nil {
		next.PolicyVersion = e.door.node.Replica().Notice().PolicyVersion
		return next
	}
	version, names, known := e.door.node.Replica().ChangedSince(told.PolicyVersion)
	next.PolicyVersion = version
	if known && len(names) <= maxChanged {
		next.ChangedPolicies = names
	}
	if len(pushes) == 0 && version == told.PolicyVersion && next.Leader.GetAddress() == told.Leader.GetAddress() &&
		next.Leader.GetTerm() == told.Leader.GetTerm() {
		return nil
	}
	return next
}

func wireLeader(n *transport.Node) *tkcoordv1.Leader {
	l, ok := n.Leader()
	if !ok {
		return nil
	}
	return &tkcoordv1.Leader{NodeId: l.ID, Address: l.Address, Term: l.Term}
}

// leaderAddress returns where the leader serves gRPC, "" if none is known.
func leaderAddress(n *transport.Node) string {
	l, _ := n.Leader()
	return l.Address
}
