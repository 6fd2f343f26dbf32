package guard

import (
	"crypto/x509"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"time"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/handshake"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
)

// identifyingCredentials are server transport credentials that identify the client once per
// connection, during the handshake.
type identifyingCredentials struct {
	credentials.TransportCredentials
	guard    *Guard
	listener handshake.Listener
	// open is true if the listener serves every client, even if the node's other listeners do not.
	open bool
}

// Credentials returns the transport credentials of a listener that serves gRPC. Its calls must be authorized by this guard.
func (g *Guard) Credentials(l handshake.Listener) credentials.TransportCredentials {
	if g.cfg.TLS == nil {
		return identifyingCredentials{insecure.NewCredentials(), g, l, false}
	}
	regionCAs := func() []*x509.Certificate {
		return slices.Concat(slices.Collect(maps.Values(g.regionAuthorities()))...)
	}
	cfg := g.cfg.TLS.ServerConfigWith(pki.ListenerOptions{ExtraCAs: regionCAs, IsCertificateOptional: g.hasUserTokens})
	return identifyingCredentials{credentials.NewTLS(cfg), g, l, false}
}

// InsecureCredentials is like Credentials, for a listener without TLS whose calls are not authorized.
func (g *Guard) InsecureCredentials(l handshake.Listener) credentials.TransportCredentials {
	return identifyingCredentials{insecure.NewCredentials(), g, l, true}
}

// regionAuthorities maps the name of each region to the certificate authorities that are trusted
// for that region only.
//
// The authority of a destroyed region is included until its name is added again. Every call under
// that name is refused meanwhile, but a region that returns completes the TLS handshake and learns
// why.
func (g *Guard) regionAuthorities() map[string][]*x509.Certificate {
	if g.node == nil {
		return nil
	}
	var regions []fsm.RegionState
	g.node.Replica().Query(func(m *fsm.Machine) { regions = slices.Concat(m.DestroyedRegions(), m.Regions()) })
	by := make(map[string][]*x509.Certificate)
	for _, r := range regions {
		by[r.Name], _ = pki.ParseAuthorities(r.Authority) // Regions.Change has validated the certificates.
	}
	return by
}

// hasUserTokens reports whether a client without a certificate could authenticate to a node with TLS. If none
// could, such a client is refused in the handshake.
func (g *Guard) hasUserTokens() bool { return g.cfg.Callers != nil && g.cfg.Callers.HasUserTokens() }

// A connInfo is what the handshake has learned about the client of a connection.
type connInfo struct {
	credentials.AuthInfo
	// caller has the identity from the client's certificate, if the client presented one. It is not
	// modified after the handshake.
	caller *incoming.Caller
	// noRoleErr explains why the certificate gives the caller no role. It is nil otherwise.
	noRoleErr error
	// conn is nil without a client certificate.
	conn *connection
	// reconnector is nil only in the zero value.
	reconnector *reconnector
	// account is nil only in the zero value.
	account *account
	// incomplete and unsent are nil unless the connection serves gRPC.
	incomplete *incompleteRequests
	unsent     *unsentResponses
}

// ServerHandshake implements credentials.TransportCredentials.
func (k identifyingCredentials) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	// NB: The listener must not wrap the connection, because gRPC sets TCP_USER_TIMEOUT only on a *net.TCPConn.
	g := k.guard
	a := g.newAccount(k.listener, raw, k.open)
	unsent := &unsentResponses{guard: g, account: a}
	incomplete := newIncompleteRequests(a.isStranger, func(n int) error { return g.gate.IncompleteAccount(a.caller.Load().GateName())(n) })
	incomplete.countsUnread = unsent.isCounted
	watch := func(conn net.Conn, paced *admission.Conn) net.Conn {
		conn = newStrangerHTTP2Conn(conn, a.limited)
		if a.servesAnonymous {
			conn = newIdleHTTP2Conn(conn, a)
		}
		c := &drainableConn{Conn: conn, incomplete: incomplete, unsent: unsent}
		paced.Drain = c.goAway
		return c
	}
	conn, info, err := g.handshake(k.listener, a, g.gate.NewConn(a.limited), k.TransportCredentials.ServerHandshake, watch)
	if err != nil {
		_ = a.limited.Close() // gRPC closes only raw.
		return nil, nil, err
	}
	info.incomplete, info.unsent = incomplete, unsent
	return conn, info, nil
}

// newAccount puts a connection that a listener has just accepted under g.strangers. isOpen is identifyingCredentials.open.
func (g *Guard) newAccount(listener handshake.Listener, raw net.Conn, isOpen bool) *account {
	return &account{pool: g.accounts, limited: g.strangers.Admit(listener, raw), servesAnonymous: isOpen || g.ServesAnonymous()}
}

// handshake secures a new connection. If the client has a certificate, handshake identifies it and charges the connection to it.
// paced wraps a.limited. secure performs the TLS handshake, if any. watch wraps the secured connection for its
// protocol, and must set paced.Drain.
func (g *Guard) handshake(
	listener handshake.Listener,
	a *account,
	paced *admission.Conn,
	secure secureFunc,
	watch func(conn net.Conn, paced *admission.Conn) net.Conn,
) (net.Conn, connInfo, error) {
	caller := &incoming.Caller{Address: paced.RemoteAddr().String()}
	watched := g.handshakes.Watch(listener, paced)
	conn, info, err := g.secureConn(watched, secure)
	if err != nil {
		watched.Fail(err)
		return nil, connInfo{}, err
	}
	conn = accountedConn{g.handshakes.ExpectHTTP(listener, conn), a}
	id := connInfo{AuthInfo: info, caller: caller, account: a, reconnector: &reconnector{conn: paced, opened: time.Now()}}
	t, _ := info.(credentials.TLSInfo)
	if len(t.State.PeerCertificates) == 0 { // Each request is then identified by its token.
		return watch(conn, paced), id, nil
	}
	caller.Via = incoming.ByCertificate
	caller.Identity, id.noRoleErr = access.IdentifyCertificate(t.State.PeerCertificates[0], g.node.Cluster())
	// The handshake accepts the authorities of all regions, but each may certify only its own region.
	var regionCAs func() []*x509.Certificate
	if caller.Role == access.Region {
		regionCAs = func() []*x509.Certificate { return g.regionAuthorities()[caller.Name] }
	}
	p, err := g.cfg.TLS.NewPeer(t.State.PeerCertificates, regionCAs)
	if err != nil {
		err = fmt.Errorf("certificate of %s: %w", caller.Name, err)
		watched.Fail(err)
		return nil, connInfo{}, errors.Join(err, conn.Close())
	}
	conn = watch(conn, paced)
	_ = g.authenticate(&arrival{conn: id}, "") // Each call tries again, and reports a refusal.
	id.conn = g.connections.add(conn, paced, paced.Drain, p, caller, g.cfg.Log)
	return id.conn, id, nil
}

// Clone implements credentials.TransportCredentials.
func (k identifyingCredentials) Clone() credentials.TransportCredentials {
	k.TransportCredentials = k.TransportCredentials.Clone()
	return k
}
