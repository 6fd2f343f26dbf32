package rpc

import (
	"context"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/api/wire"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/strategy"
)

// UseTier makes t decide the checks that a node may decide locally. It must be called before Run.
// Without a tier, the leader decides all checks.
func (s *Server) UseTier(t localTier) { s.limiter.tier = t }

// Exchange performs an exchange for the credits that this node holds itself. It is the in-process
// equivalent of the Edge.Exchange RPC, and forwards to the leader if necessary. Its errors are
// status errors.
func (s *Server) Exchange(ctx context.Context, req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
	return s.edges.Exchange(ctx, req)
}

// WatchRecalls calls deliver with the messages of Edge.Watch for a holder inside this node, until ctx
// ends or the node shuts down. id is the edge ID with which the holder calls Exchange.
func (s *Server) WatchRecalls(ctx context.Context, id string, deliver func(*tkcoordv1.WatchResponse)) {
	caller := CallerOf(ctx)
	// The only error says that the node is shutting down.
	_ = s.edges.watch(ctx, edgeID(&caller, id), func(m *tkcoordv1.WatchResponse) error {
		deliver(m)
		return nil
	})
}

// CheckStrict makes one check at the leader, with a cost in [1, strategy.MaxCost]. It returns the
// decision and the time of the decision on the cluster clock. Like a client's check, it waits for a
// leader. The tier uses CheckStrict to take batches of credits from policies that have no ledger.
func (s *Server) CheckStrict(ctx context.Context, policy, key string, cost int64) (strategy.Decision, clock.Millis, error) {
	req := &throttlekitv1.CheckRequest{Policy: policy, Key: key, Cost: cost}
	c, err := newCall(context.Background(), req) // NB: An idempotency key in ctx belongs to another request.
	if err == nil {
		// The node calls on its own behalf, because all of its clients share the credits.
		err = s.limiter.dispatcher.dispatch(withCaller(ctx, nil), c)
	}
	if err != nil {
		return strategy.Decision{}, 0, err
	}
	return wire.DecisionFromProto(c.res.(*throttlekitv1.CheckResponse).Decision), c.clock, nil
}
