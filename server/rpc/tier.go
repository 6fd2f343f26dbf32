package rpc

import (
	"context"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/api/wire"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/strategy"
)

// UseTier makes t decide the checks that a node may decide by itself. Call it
// before Run. Without it the leader decides all checks.
func (s *Server) UseTier(t localTier) { s.limiter.tier = t }

// Exchange settles the credits that this node holds. It does the same as the
// call Edge/Exchange, without a connection: here if this node leads, and
// otherwise at the leader. Its errors are statuses.
func (s *Server) Exchange(ctx context.Context, req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
	return s.edges.Exchange(ctx, req)
}

// CheckStrict makes one check at the leader, with a cost in [1, strategy.MaxCost]. It
// returns the decision and its time on the cluster clock. It waits for a leader as
// the check of a client does. A node uses it to take batches of credits from policies
// that do not count on a ledger.
func (s *Server) CheckStrict(ctx context.Context, policy, key string, cost int64) (strategy.Decision, clock.Millis, error) {
	req := &throttlekitv1.CheckRequest{Policy: policy, Key: key, Cost: cost}
	c, err := newCall(context.Background(), req) // NB: the idempotency key in ctx is that of another call
	if err == nil {
		err = s.limiter.dispatcher.dispatch(withCaller(ctx, nil), c) // the credits are for all who ask this node
	}
	if err != nil {
		return strategy.Decision{}, 0, err
	}
	return wire.DecisionFromProto(c.res.(*throttlekitv1.CheckResponse).Decision), c.clock, nil
}
