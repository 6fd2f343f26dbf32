package guard

import (
	"cmp"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
)

const (
	// drainBeforeExpiry is the least time before its certificate expires at which a client is asked
	// to reconnect. The actual time is random and up to twice as long, which keeps the client from
	// losing its connections to all nodes at the same moment.
	drainBeforeExpiry = 3 * time.Second
	// closeGrace is how long requests that are already authorized may take to finish after their
	// credentials have become invalid.
	closeGrace = time.Second
)

// A connection is a client's TLS connection, which lasts only as long as the client's certificate is valid.
//
// Shortly before the certificate expires, the client is asked to reconnect, so that a client with a
// renewed certificate loses no call. Once the certificate has expired or been revoked, or its
// authority is no longer trusted, new calls are refused, streams end, and the connection is closed.
type connection struct {
	net.Conn
	// drain asks the client to reconnect. It does not block, and only its first call has an effect.
	drain  func()
	opened time.Time
	peer   *pki.Peer
	caller *incoming.Caller
	set    *connectionSet

	// draining is closed after the client has been asked to reconnect.
	draining chan struct{}
	// invalid is closed once the client's certificate has become permanently invalid.
	invalid chan struct{}
	// closed is closed by the first call of Close.
	closed  chan struct{}
	closing sync.Once
}

// A connectionSet holds the open TLS connections of a server. It is safe for concurrent use.
type connectionSet struct {
	mu  sync.Mutex // guards the fields below
	all map[*connection]struct{}
	// expiring has the callers that have connected with a certificate that ends soon; see noteExpiry.
	expiring map[callerName]callerExpiry
}

// add starts to watch a connection whose handshake is complete. raw is the connection below TLS.
func (s *connectionSet) add(conn, raw net.Conn, goAway func(), p *pki.Peer, caller *incoming.Caller, log *slog.Logger) *connection {
	c := &connection{
		Conn: conn, opened: time.Now(), peer: p, caller: caller, set: s,
		draining: make(chan struct{}), invalid: make(chan struct{}), closed: make(chan struct{}),
	}
	c.drain = sync.OnceFunc(func() {
		go func() {
			// goAway blocks if the client does not read, which must not delay closing the
			// connection.
			goAway()
			close(c.draining)
		}()
	})
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.all == nil {
		s.all, s.expiring = make(map[*connection]struct{}), make(map[callerName]callerExpiry)
	}
	s.all[c] = struct{}{}
	s.noteExpiry(c)
	go c.watch(raw, log) // The goroutine ends with the connection.
	return c
}

// Close implements net.Conn.
func (c *connection) Close() error {
	c.closing.Do(func() {
		close(c.closed)
		c.set.mu.Lock()
		defer c.set.mu.Unlock()
		delete(c.set.all, c)
	})
	return c.Conn.Close()
}

// watch keeps verifying the client's certificate until the connection is closed. It drains the
// connection before the certificate expires, and closes the connection once the certificate is
// invalid.
func (c *connection) watch(raw net.Conn, log *slog.Logger) {
	lead := drainBeforeExpiry + rand.N(drainBeforeExpiry)
	err := c.peer.Watch(c.closed, func() {
		if time.Until(c.peer.Expires()) < lead {
			c.drain()
		}
	})
	if err == nil {
		return
	}
	c.drain()
	close(c.invalid)
	log.Info("closing a connection whose certificate is no longer valid", "caller", c.caller, "err", err)
	select {
	case <-c.closed:
	case <-time.After(closeGrace):
		_ = raw.Close() // gRPC then gets a read error and calls Close.
	}
}

// DrainReplaced drains the connections that the named node of this cluster has opened with another certificate than the one with the
// given fingerprint, which the node had at some time after askedAt.
func (g *Guard) DrainReplaced(node, fingerprint string, askedAt time.Time) {
	s := &g.connections
	s.mu.Lock()
	defer s.mu.Unlock()
	for c := range s.all {
		isOfNode := c.caller.Role == access.Node && c.caller.Name == node
		mayBeOutdated := isOfNode && c.opened.Before(askedAt) // A later connection may have a still newer certificate.
		if mayBeOutdated && pki.Fingerprint(c.peer.Certificate()) != fingerprint {
			c.drain()
		}
	}
}

// check returns the status for calls on a connection whose certificate is no longer valid, and
// otherwise nil. c may be nil.
func (c *connection) check() error {
	if c == nil {
		return nil
	}
	if err := c.peer.Err(); err != nil {
		return rpcerr.Reconnect(fmt.Sprintf("the connection of %s has ended: %v; connect again with a valid certificate",
			c.caller.Name, err))
	}
	return nil
}

// Certificates lists the certificates of the open connections, sorted by name.
func (g *Guard) Certificates() []*tkcoordv1.ConnectedCertificate {
	s := &g.connections
	s.mu.Lock()
	open := slices.Collect(maps.Keys(s.all))
	s.mu.Unlock()
	byFingerprint := make(map[string]*tkcoordv1.ConnectedCertificate)
	for _, c := range open {
		cert := c.peer.Certificate()
		fingerprint := pki.Fingerprint(cert)
		if byFingerprint[fingerprint] == nil {
			byFingerprint[fingerprint] = &tkcoordv1.ConnectedCertificate{
				Name: wire.ValidUTF8(revocableName(c)), Role: string(c.caller.Role), Serial: cert.SerialNumber.Text(16),
				Fingerprint: fingerprint, Issuer: wire.ValidUTF8(pki.DescribeIssuer(cert)),
				ExpiresMs: c.peer.Expires().UnixMilli(), Address: c.caller.Address,
			}
		}
		byFingerprint[fingerprint].Connections++
	}
	return slices.SortedFunc(maps.Values(byFingerprint), func(a, b *tkcoordv1.ConnectedCertificate) int {
		return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.Fingerprint, b.Fingerprint))
	})
}

// revocableName returns the name by which a deny list can revoke the certificate of a connection. For
// nodes and regions that is the full DNS name, of which Caller.Name has only a part.
func revocableName(c *connection) string {
	if c.caller.Role.IsOfNodes() {
		for _, name := range c.peer.Certificate().DNSNames {
			if strings.HasSuffix(name, ".tkcoord") {
				return name
			}
		}
	}
	return c.caller.Name
}
