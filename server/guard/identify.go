package guard

import (
	"context"
	"errors"

	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
)

var (
	errNoToken    = errors.New("the call has no token")
	errWrongToken = errors.New("the token is not known to this cluster")
	errNodeToken  = errors.New("a node with TLS identifies other nodes and regions only by their certificates")
)

// identify returns the caller of a call. If the caller has no role, why gives the
// reason. forwardedByNode is true if a node of this cluster has forwarded the request; c is then
// the original caller, as named by that node. If authentication is disabled, every client may pose
// as such a node.
func (g *Guard) identify(a *arrival) (c *incoming.Caller, forwardedByNode bool, why error) {
	c, why = g.identifyClient(a)
	mayForward := a.conn.caller != nil && (c.Role == access.Node || g.IsAuthDisabled())
	if !mayForward {
		return c, false, why
	}
	original := incoming.CallerFromHeader(a.originalCaller)
	if original == nil {
		return c, false, why
	}
	return g.trustedCaller(c, original), true, nil
}

// identifyClient is like identify, but returns the forwarding node for a forwarded call.
func (g *Guard) identifyClient(a *arrival) (c *incoming.Caller, why error) {
	if a.conn.caller == nil {
		return &incoming.Caller{}, errNoToken
	}
	c, why = a.conn.caller, a.conn.noRoleErr
	switch {
	case g.cfg.Callers == nil:
	case c.Via == "":
		c = &incoming.Caller{Address: c.Address}
		c.Via, c.Identity, why = g.identifyToken(a)
	case c.Role == access.None:
		if id, ok := g.cfg.Callers.LookupCertificate(c.Name); ok {
			c, why = &incoming.Caller{Identity: id, Via: c.Via, Address: c.Address}, nil
		}
	}
	return c, why
}

// trustedCaller reduces original, the caller that the node forwarder has named, to what this node
// can trust. If authentication is disabled, the identity is dropped, and only the client's address
// and the node that received the request remain.
func (g *Guard) trustedCaller(forwarder, original *incoming.Caller) *incoming.Caller {
	if g.IsAuthDisabled() {
		original.Identity, original.Via = access.Identity{}, ""
	} else if forwarder.Via == incoming.ByCertificate && original.Node != "" {
		original.Node = forwarder.Name // A node may name only itself as the forwarding node.
	}
	return original
}

// identifyToken returns the identity that belongs to the request's bearer token.
func (g *Guard) identifyToken(a *arrival) (via string, id access.Identity, why error) {
	token := a.bearerToken()
	if token == "" {
		return "", id, errNoToken
	}
	id, ok := g.cfg.Callers.LookupToken(token)
	if !ok {
		return "", id, errWrongToken
	}
	if g.cfg.TLS != nil && id.Role.IsOfNodes() {
		// All nodes share this token, so a node whose certificate was revoked would keep its access.
		return "", access.Identity{}, errNodeToken
	}
	return incoming.ByToken, id, nil
}

// GateName returns the name under which the caller of a gRPC call takes turns in the gate. It needs only
// the call's headers, and does not authorize the call.
func (g *Guard) GateName(ctx context.Context) string {
	c, _, _ := g.identify(grpcArrival(ctx))
	return c.GateName()
}
