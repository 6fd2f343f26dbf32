package rpc

import (
	"context"

	"github.com/tkcoord/tkcoord/internal/access"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/internal/handshake"
	"github.com/tkcoord/tkcoord/internal/policy"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
)

// This file has the methods of Server that the Envoy listener uses; see package envoy.

// Credentials returns this server's transport credentials, for the Envoy listener, whose requests are
// checked with Authorize.
func (s *Server) Credentials() credentials.TransportCredentials {
	return s.credentials(handshake.Envoy)
}

// InsecureCredentials is like Credentials, for a listener without TLS whose requests are not authorized.
func (s *Server) InsecureCredentials() credentials.TransportCredentials {
	return identifyingCredentials{insecure.NewCredentials(), s, handshake.Envoy, true}
}

// Authorize authenticates and authorizes a request on a listener that uses Credentials. It returns
// the caller's identity, which must not be modified, or a status error. policy is the policy that
// the request uses, or "" if that is not known yet.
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

// Owner returns the owner to which the resources of a stream that GuardStream has authorized are
// charged. For any other context, it returns the anonymous owner.
func Owner(ctx context.Context) bound.Owner {
	caller := CallerOf(ctx)
	return caller.Owner()
}

// anonymous is the identity of all callers while authentication is disabled.
var anonymous access.Identity

// A namedPolicy is a policyRequest that consists only of the name of a policy.
type namedPolicy string

func (a namedPolicy) GetPolicy() string { return string(a) }

// Policies returns the policies in this node's replica, and a channel that is closed when they may
// have changed. The policies must not be modified.
func (s *Server) Policies() (all []*policy.Policy, changed <-chan struct{}) {
	// NB: Take the channel before the refresh, so that no change is missed.
	changed = s.node.Replica().Changed()
	s.catalog.refresh()
	for _, e := range s.catalog.current.Load().all {
		all = append(all, &e.Policy)
	}
	return all, changed
}
