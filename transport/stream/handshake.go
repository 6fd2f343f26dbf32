package stream

import (
	"cmp"
	"context"
	"crypto/hmac"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
)

// handshake sets up TLS on a new connection, exchanges hellos, and verifies the peer's identity.
// want is the server that this node dialled, and is empty for an accepted connection. why is the
// purpose that this node states in its hello. On failure, handshake closes the connection, but
// still returns the peer's hello if it received one.
func (s *Layer) handshake(raw net.Conn, want raft.ServerID, why purpose) (_ net.Conn, theirs hello, err error) {
	c := &stream{Conn: raw, raw: raw, layer: s, accepted: want == ""}
	mine := hello{
		newest:         fsm.NewestFormat,
		clusterVersion: s.cfg.ClusterVersion(),
		cluster:        s.cfg.Cluster,
		from:           s.cfg.ID,
		to:             want,
		purpose:        why,
	}
	if s.cfg.OwnInfo != nil {
		mine.info = string(s.cfg.OwnInfo())
	}
	mine.clusterID, err = s.add(c)
	if err != nil {
		return nil, theirs, errors.Join(err, raw.Close())
	}
	defer func() {
		if err != nil {
			c.Close()
		}
	}()
	_ = raw.SetDeadline(time.Now().Add(s.cfg.HandshakeTimeout))
	cert, err := s.secure(c, want)
	if err != nil {
		return nil, theirs, tlsError{err}
	}
	var secrets [][]byte
	if s.cfg.Secrets != nil {
		secrets = s.cfg.Secrets()
	}
	if len(secrets) > 0 {
		mine.signature = mine.sign(secrets[0])
	}
	defer func() {
		signed := s.cfg.Secrets == nil || slices.ContainsFunc(secrets, func(secret []byte) bool {
			return hmac.Equal([]byte(theirs.signature), []byte(theirs.sign(secret)))
		})
		if theirs.cluster != mine.cluster || !certified(theirs, cert) || !signed {
			return
		}
		theirs.authentic = true
		if s.cfg.OnTooOld != nil && theirs.clusterVersion > mine.newest {
			s.cfg.OnTooOld(theirs.clusterVersion)
		}
		if s.cfg.OnSuperseded != nil && ident.Supersedes(theirs.clusterID, mine.clusterID) {
			s.cfg.OnSuperseded(theirs.clusterID)
		}
	}()
	theirs, err = negotiate(c.Conn, mine, func(theirs hello) string {
		reason := refusalReason(mine, theirs, cert)
		if reason == "" && c.accepted && !s.hasRoom() {
			return fmt.Sprintf("%s has too many connections", mine.from)
		}
		return reason
	})
	if err != nil {
		return nil, theirs, err
	}
	if mine.purpose != purposeRaft || theirs.purpose != purposeRaft {
		return c, theirs, nil // the caller closes the connection
	}
	_ = raw.SetDeadline(time.Time{})
	return c, theirs, s.establish(c, mine, theirs)
}

// A tlsError is an error of the TLS handshake, which precedes the exchange of hellos.
type tlsError struct{ error }

func (e tlsError) Unwrap() error { return e.error }

// A Handshake is what an authenticated peer said about itself when it dialled this node.
type Handshake struct {
	From      raft.ServerID
	ClusterID string // the peer's cluster identity; empty if the peer does not know it yet
	Info      []byte // the result of the peer's Config.OwnInfo
	// Removed is true if the peer called NotifyRemoved for this node.
	Removed bool
}

// Probe makes a handshake with the server at hostport, and returns the result of that server's
// Config.OwnInfo. It fails unless the server authenticates itself as id.
func (s *Layer) Probe(ctx context.Context, id raft.ServerID, hostport string) ([]byte, error) {
	theirs, err := s.exchangeHellos(ctx, id, hostport, purposeProbe)
	return []byte(theirs.info), err
}

// NotifyRemoved tells the server at hostport that it was removed from the cluster. It fails unless
// the server authenticates itself as id.
func (s *Layer) NotifyRemoved(ctx context.Context, id raft.ServerID, hostport string) error {
	_, err := s.exchangeHellos(ctx, id, hostport, purposeNotifyRemoved)
	return err
}

// ProbeDialTimeout bounds the wait of Probe and NotifyRemoved for a TCP connection.
const ProbeDialTimeout = time.Second

// errNotSigned means that a peer's hello was not signed with any of Config.Secrets.
var errNotSigned = errors.New("the peer has none of the node tokens of this node's --callers file")

// exchangeHellos connects to a server, makes the handshake, and closes the connection. It returns the server's hello
// if that is authentic, even if one end would refuse raft traffic from the other.
func (s *Layer) exchangeHellos(ctx context.Context, id raft.ServerID, hostport string, why purpose) (hello, error) {
	if err := ctx.Err(); err != nil {
		return hello{}, err
	}
	if err := access.CheckLabel("node", ident.NodeName(id)); err != nil { // the id may come from gossip
		return hello{}, err
	}
	raw, err := s.cfg.Dial(hostport, ProbeDialTimeout)
	if err != nil {
		return hello{}, err
	}
	defer context.AfterFunc(ctx, func() { _ = raw.Close() })()
	c, theirs, err := s.handshake(raw, id, why)
	if err == nil {
		_ = c.Close() // nothing is left to send
	}
	if !theirs.authentic || theirs.from != id {
		return hello{}, fmt.Errorf("handshake with %s at %s: %w", id, hostport, cmp.Or(err, errNotSigned))
	}
	return theirs, nil
}

// secure performs the TLS handshake on c and returns the peer's certificate. It does nothing if TLS
// is not configured.
func (s *Layer) secure(c *stream, want raft.ServerID) (*x509.Certificate, error) {
	if s.cfg.ServerTLS == nil {
		return nil, nil
	}
	var conn *tls.Conn
	if want == "" {
		conn = tls.Server(c.raw, s.cfg.ServerTLS)
	} else {
		conf := s.cfg.ClientTLS.Clone()
		conf.ServerName = access.NodeName(ident.NodeName(want), s.cfg.Cluster)
		conn = tls.Client(c.raw, conf)
	}
	if err := conn.Handshake(); err != nil {
		return nil, err
	}
	peer := conn.ConnectionState().PeerCertificates
	if len(peer) == 0 {
		return nil, errors.New("no certificate")
	}
	if s.cfg.Trust != nil {
		cert, err := s.cfg.Trust.NewPeer(peer, nil)
		if err != nil {
			return nil, err
		}
		c.certificate = cert
	}
	c.Conn = conn
	return peer[0], nil
}

// refusalReason returns the reason why this node refuses the peer that sent the hello theirs, or ""
// if it accepts the peer. cert is nil without TLS.
func refusalReason(mine, theirs hello, cert *x509.Certificate) string {
	if err := access.CheckLabel("node", ident.NodeName(theirs.from)); err != nil {
		return err.Error()
	}
	switch {
	case theirs.cluster != mine.cluster:
		return fmt.Sprintf("%s belongs to cluster %q, %s to %q", theirs.from, theirs.cluster, mine.from, mine.cluster)
	case theirs.clusterID != "" && mine.clusterID != "" && theirs.clusterID != mine.clusterID:
		return identityMismatchMessage(mine, theirs)
	case theirs.from == mine.from:
		return fmt.Sprintf("both ends are %s", mine.from)
	case mine.to != "" && theirs.from != mine.to:
		return fmt.Sprintf("this is %s, not %s", theirs.from, mine.to)
	case mine.to == "" && theirs.to != mine.from:
		return fmt.Sprintf("this is %s, not %s", mine.from, theirs.to)
	case theirs.newest < mine.clusterVersion:
		return outdatedMessage(theirs.from, theirs.newest, mine.clusterVersion)
	case mine.newest < theirs.clusterVersion:
		return outdatedMessage(mine.from, mine.newest, theirs.clusterVersion)
	case !certified(theirs, cert):
		return fmt.Sprintf("the certificate of %s is for %s, not for %s",
			theirs.from, strings.Join(cert.DNSNames, ", "), access.NodeName(ident.NodeName(theirs.from), theirs.cluster))
	}
	return ""
}

// certified reports whether cert was issued for the node that the peer's hello names. It returns
// true without TLS, when cert is nil.
func certified(theirs hello, cert *x509.Certificate) bool {
	return cert == nil || slices.Contains(cert.DNSNames, access.NodeName(ident.NodeName(theirs.from), theirs.cluster))
}

// outdatedMessage returns the refusal for a server that cannot read the log format of the cluster
// version.
func outdatedMessage(who raft.ServerID, newest, version fsm.Format) string {
	return fmt.Sprintf("%s reads log formats up to %d, the cluster version is %d: upgrade it", who, newest, version)
}

// identityMismatchMessage returns the refusal for two nodes with different cluster identities.
func identityMismatchMessage(mine, theirs hello) string {
	switch {
	case ident.Supersedes(mine.clusterID, theirs.clusterID):
		return ident.SupersededMessage(theirs.from, mine.clusterID)
	case ident.Supersedes(theirs.clusterID, mine.clusterID):
		return ident.SupersededMessage(mine.from, theirs.clusterID)
	}
	return fmt.Sprintf("%s belongs to cluster %s with id %s, %s to the one with id %s",
		theirs.from, theirs.cluster, theirs.clusterID, mine.from, mine.clusterID)
}
