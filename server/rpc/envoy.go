package rpc

import (
	"context"

	"github.com/tkcoord/tkcoord/access"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/wire"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
	"google.golang.org/grpc/credentials"
)

// What the listener for Envoys needs of a node, see package envoy.

// Credentials returns those of this server, for another listener whose callers Authorize judges.
func (s *Server) Credentials() credentials.TransportCredentials {
	return s.credentials()
}

// Authorize returns who makes a call at such a listener, or the status that refuses it. policy is the one
// that the call is about, "" if there is none yet. The identity must not be changed.
func (s *Server) Authorize(ctx context.Context, method, policy string) (*access.Identity, error) {
	if s.authDisabled() {
		return &anonymous, nil
	}
	ctx, confined, err := s.authorize(ctx, method)
	if err == nil && confined && policy != "" {
		err = s.checkPermission(callerIn(ctx), nil, method, namedPolicy(policy))
	}
	if err != nil {
		return nil, err
	}
	return &callerIn(ctx).Identity, nil
}

var anonymous access.Identity

type namedPolicy string

func (a namedPolicy) GetPolicy() string { return string(a) }

// Policies returns those of this node's replica, which must not be changed, and a channel that is closed when
// there may be newer ones.
func (s *Server) Policies() (all []*policy.Policy, changed <-chan struct{}) {
	changed = s.node.Replica().Changed() // NB: before the refresh, so that no change falls between
	s.catalog.refresh()
	for _, e := range s.catalog.current.Load().all {
		all = append(all, &e.Policy)
	}
	return all, changed
}

// Peek has the leader say what a check with a cost of 1 would get. It waits as CheckStrict does.
func (s *Server) Peek(ctx context.Context, policy, key string) (strategy.Decision, error) {
	c, err := newCall(context.Background(), &throttlekitv1.PeekRequest{Policy: policy, Key: key})
	if err == nil {
		err = s.limiter.dispatcher.dispatch(withCaller(ctx, nil), c)
	}
	if err != nil {
		return strategy.Decision{}, err
	}
	return wire.DecisionFromProto(c.res.(*throttlekitv1.PeekResponse).Decision), nil
}
