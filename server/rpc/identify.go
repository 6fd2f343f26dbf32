package rpc

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/internal/access"
	"github.com/tkcoord/tkcoord/internal/handshake"
	"github.com/tkcoord/tkcoord/internal/pki"
	"github.com/tkcoord/tkcoord/internal/preauth"
	"github.com/tkcoord/tkcoord/server/admission"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
)

// identifyingCredentials are server transport credentials that identify the client once per
// connection, during the handshake.
type identifyingCredentials struct {
	credentials.TransportCredentials
	server   *Server
	listener handshake.Listener
	// open is true if the listener serves every client, even if the server's own listener does not.
	open bool
}

// credentials returns the transport credentials of a listener that serves gRPC.
func (s *Server) credentials(l handshake.Listener) identifyingCredentials {
	if s.cfg.TLS == nil {
		return identifyingCredentials{insecure.NewCredentials(), s, l, false}
	}
	regionCAs := func() []*x509.Certificate {
		return slices.Concat(slices.Collect(maps.Values(s.regionAuthorities()))...)
	}
	cfg := s.cfg.TLS.ServerConfigWith(pki.ListenerOptions{ExtraCAs: regionCAs, IsCertificateOptional: s.hasUserTokens})
	return identifyingCredentials{credentials.NewTLS(cfg), s, l, false}
}

// hasUserTokens reports whether a client without a certificate could authenticate to a node with TLS. If none
// could, such a client is refused in the handshake.
func (s *Server) hasUserTokens() bool { return s.cfg.Callers != nil && s.cfg.Callers.HasUserTokens() }

// A peerAuthInfo is what identifyingCredentials learned about the client of a connection.
type peerAuthInfo struct {
	credentials.AuthInfo
	// caller has the identity from the client's certificate, if the client presented one. It is not
	// modified after the handshake.
	caller *Caller
	// noRoleErr explains why the certificate gives the caller no role. It is nil otherwise.
	noRoleErr error
	// conn is nil without a client certificate.
	conn *connection
	// reconnector is nil only in the zero value.
	reconnector *reconnector
	// refusal is the status for all calls on a connection beyond its caller's part of Limits.Connections.
	refusal error
	// guarded is the connection below TLS and pacing.
	guarded *preauth.Conn
}

// ServerHandshake implements credentials.TransportCredentials.
func (k identifyingCredentials) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	// NB: The listener must not wrap the connection, because gRPC sets TCP_USER_TIMEOUT only on a *net.TCPConn.
	s, guarded := k.server, k.server.guard.Admit(k.listener, raw)
	watch := func(conn net.Conn, paced *admission.Conn, caller *Caller) net.Conn {
		if !guarded.IsAuthenticated() {
			conn = newGuardedHTTP2Conn(conn, guarded, k.open || s.isTrusted(caller))
		}
		c := &drainableConn{Conn: conn, incomplete: newIncompleteRequests(s.gate.IncompleteAccount(caller.gateName()))}
		paced.Drain = c.goAway
		return c
	}
	conn, info, err := s.handshake(k.listener, guarded, s.gate.NewConn(guarded), k.TransportCredentials.ServerHandshake, watch)
	if err != nil {
		_ = guarded.Close() // gRPC closes only raw.
	}
	return conn, info, err
}

// handshake secures a new connection, identifies its client and charges the connection to that client.
// paced wraps guarded. secure performs the TLS handshake, if any. watch wraps the secured connection for its
// protocol, and must set paced.Drain. The returned AuthInfo is a peerAuthInfo unless there is an error.
func (s *Server) handshake(
	listener handshake.Listener,
	guarded *preauth.Conn,
	paced *admission.Conn,
	secure secureFunc,
	watch func(conn net.Conn, paced *admission.Conn, caller *Caller) net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	caller := &Caller{Address: paced.RemoteAddr().String()}
	watched := s.node.Handshakes().Watch(listener, paced)
	conn, info, err := s.secureConn(watched, secure)
	if err != nil {
		watched.Fail(err)
		return conn, info, err
	}
	conn = s.node.Handshakes().ExpectHTTP(listener, conn)
	id := peerAuthInfo{AuthInfo: info, caller: caller, guarded: guarded, reconnector: &reconnector{conn: paced, opened: time.Now()}}
	t, _ := info.(credentials.TLSInfo)
	if len(t.State.PeerCertificates) == 0 { // Each request is then identified by its token.
		conn, id.refusal = s.pools.admitConnection(conn, paced, caller)
		return watch(conn, paced, caller), id, nil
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
		err = fmt.Errorf("certificate of %s: %w", caller.Name, err)
		watched.Fail(err)
		return nil, nil, errors.Join(err, conn.Close())
	}
	conn, id.refusal = s.pools.admitConnection(conn, paced, caller)
	if s.isTrusted(caller) {
		guarded.Authenticate()
	}
	conn = watch(conn, paced, caller)
	id.conn = s.connections.add(conn, paced, paced.Drain, p, caller, s.cfg.Log)
	return id.conn, id, nil
}

// Clone implements credentials.TransportCredentials.
func (k identifyingCredentials) Clone() credentials.TransportCredentials {
	k.TransportCredentials = k.TransportCredentials.Clone()
	return k
}

// authDisabled reports whether the node has neither TLS nor tokens. Every client that can reach
// such a node may do everything.
func (s *Server) authDisabled() bool { return s.cfg.TLS == nil && s.cfg.Callers == nil }

var (
	errNoToken    = errors.New("show a token as a bearer token in authorization")
	errWrongToken = errors.New("the token is not known to this cluster")
	errNodeToken  = errors.New("a node with TLS identifies other nodes and regions only by their certificates")
)

// identify returns the caller of the request in ctx. If the caller has no role, why gives the
// reason. forwardedByNode is true if a node of this cluster has forwarded the request; c is then
// the original caller, as named by that node. If authentication is disabled, every client may pose
// as such a node.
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
	original := callerFromHeader(ctx)
	if original == nil {
		return c, false, why
	}
	return s.trustedCaller(c, original), true, nil
}

// trustedCaller reduces original, the caller that the node forwarder has named, to what this node
// can trust. If authentication is disabled, the identity is dropped, and only the client's address
// and the node that received the request remain.
func (s *Server) trustedCaller(forwarder, original *Caller) *Caller {
	if s.authDisabled() {
		original.Identity, original.Via = access.Identity{}, ""
	} else if forwarder.Via == ByCertificate && original.Node != "" {
		original.Node = forwarder.Name // A node may name only itself as the forwarding node.
	}
	return original
}

// identifyToken returns the identity that belongs to the request's bearer token.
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
	if s.cfg.TLS != nil && id.Role.IsOfNodes() {
		// All nodes share this token, so a node whose certificate was revoked would keep its access.
		return "", access.Identity{}, errNodeToken
	}
	return ByToken, id, nil
}

// A nodeToken authenticates this node to other nodes with a bearer token, in clusters without TLS.
type nodeToken struct{ callers *access.Callers }

// GetRequestMetadata implements credentials.PerRPCCredentials.
func (n nodeToken) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"authorization": "Bearer " + n.callers.NodeToken()}, nil
}

// RequireTransportSecurity implements credentials.PerRPCCredentials.
func (nodeToken) RequireTransportSecurity() bool { return false }
