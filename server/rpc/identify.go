package rpc

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"

	"github.com/tkcoord/tkcoord/access"
	"github.com/tkcoord/tkcoord/internal/pki"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
)

// identifyingCredentials are credentials of a server that find out once for each connection whose it is.
type identifyingCredentials struct {
	credentials.TransportCredentials
	server *Server
}

// credentials returns the transport credentials of the gRPC listener.
func (s *Server) credentials() identifyingCredentials {
	if s.cfg.TLS == nil {
		return identifyingCredentials{insecure.NewCredentials(), s}
	}
	regionCAs := func() []*x509.Certificate {
		return slices.Concat(slices.Collect(maps.Values(s.regionAuthorities()))...)
	}
	return identifyingCredentials{s.cfg.TLS.CredentialsWith(regionCAs), s}
}

// A peerAuthInfo peer is the other end of a connection.
type peerAuthInfo struct {
	credentials.AuthInfo
	caller    *Caller     // by its certificate, if it has shown one; never changed
	noRoleErr error       // if that has no role
	conn      *connection // nil without TLS
}

// handshakeMethod is recorded in place of a method name when a connection is refused during its handshake.
const handshakeMethod = "TLS handshake"

// ServerHandshake implements credentials.TransportCredentials.
func (k identifyingCredentials) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	s, caller := k.server, &Caller{Address: raw.RemoteAddr().String()}
	conn, info, err := k.TransportCredentials.ServerHandshake(raw)
	if revoked, ok := errors.AsType[*pki.RevokedError](err); ok {
		caller.Via = ByCertificate
		caller.Identity, _ = access.IdentifyCertificate(revoked.Certificate, s.node.Cluster()) // without a role it still has a name
		s.refusals.record(caller, handshakeMethod, revoked.Error(), true)
	}
	if err != nil {
		return conn, info, err
	}
	id := peerAuthInfo{AuthInfo: info, caller: caller}
	t, ok := info.(credentials.TLSInfo)
	if !ok {
		return conn, id, nil
	}
	caller.Via = ByCertificate
	caller.Identity, id.noRoleErr = access.IdentifyCertificate(t.State.PeerCertificates[0], s.node.Cluster())
	// The handshake accepts the authorities of all regions, but each may certify only its own region.
	var regionCAs func() []*x509.Certificate
	if caller.Role == access.Region {
		regionCAs = func() []*x509.Certificate { return s.regionAuthorities()[caller.Name] }
	}
	p, err := s.cfg.TLS.NewPeer(t.State.PeerCertificates, regionCAs)
	if err != nil {
		return nil, nil, errors.Join(fmt.Errorf("certificate of %s: %w", caller.Name, err), conn.Close())
	}
	id.conn = s.connections.add(conn, raw, p, caller, s.cfg.Log)
	return id.conn, id, nil
}

// Clone implements credentials.TransportCredentials.
func (k identifyingCredentials) Clone() credentials.TransportCredentials {
	return identifyingCredentials{k.TransportCredentials.Clone(), k.server}
}

// authDisabled reports whether a node knows nobody: without TLS and tokens all who reach it may do
// everything.
func (s *Server) authDisabled() bool { return s.cfg.TLS == nil && s.cfg.Callers == nil }

var (
	errNoToken    = errors.New("show a token as a bearer token in authorization")
	errWrongToken = errors.New("the token is none of this cluster's")
)

// identify returns who makes a call, and if that caller has no role, why. vouched says that a
// node of this cluster has passed the call on, and that the caller is whom that node names.
func (s *Server) identify(ctx context.Context) (c *Caller, forwardedByNode bool, why error) {
	p, _ := peer.FromContext(ctx)
	if p == nil {
		return &Caller{}, false, errNoToken
	}
	k, ok := p.AuthInfo.(peerAuthInfo)
	if !ok {
		return &Caller{}, false, errNoToken
	}
	c, why = k.caller, k.noRoleErr
	switch {
	case s.cfg.Callers == nil:
	case c.Via == "":
		c = &Caller{Address: c.Address}
		c.Via, c.Identity, why = s.identifyToken(ctx)
	case c.Role == access.None:
		if id, ok := s.cfg.Callers.LookupCertificate(c.Name); ok {
			c, why = &Caller{Identity: id, Via: c.Via, Address: c.Address}, nil
		}
	}
	if c.Role != access.Node && !s.authDisabled() {
		return c, false, why
	}
	other := callerFromHeader(ctx)
	if other == nil {
		return c, false, why
	}
	return s.trustedCaller(c, other), true, nil
}

// trustedCaller returns what this node believes of a caller whom another one names. An open node
// knows nobody, so that it believes no names: only where the call came from, and which node
// took it.
func (s *Server) trustedCaller(by, other *Caller) *Caller {
	if s.authDisabled() {
		other.Identity, other.Via = access.Identity{}, ""
	} else if by.Via == ByCertificate && other.Node != "" {
		other.Node = by.Name // it speaks only for itself
	}
	return other
}

// identifyToken returns who shows a token.
func (s *Server) identifyToken(ctx context.Context) (via string, id access.Identity, why error) {
	all := metadata.ValueFromIncomingContext(ctx, "authorization")
	if len(all) == 0 {
		return "", id, errNoToken
	}
	m := bearer.FindStringSubmatch(all[0])
	if m == nil {
		return "", id, errNoToken
	}
	id, ok := s.cfg.Callers.LookupToken(m[1])
	if !ok {
		return "", id, errWrongToken
	}
	return ByToken, id, nil
}

// nodeToken shows the token of a node where there is no TLS.
type nodeToken struct{ callers *access.Callers }

// GetRequestMetadata implements credentials.PerRPCCredentials.
func (n nodeToken) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"authorization": "Bearer " + n.callers.NodeToken()}, nil
}

// RequireTransportSecurity implements credentials.PerRPCCredentials.
func (nodeToken) RequireTransportSecurity() bool { return false }
