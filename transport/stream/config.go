package stream

import (
	"crypto/tls"
	"errors"
	"log/slog"
	"net"
	"strings"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/handshake"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
)

// Config configures this node's end of all Raft connections.
type Config struct {
	// Listener accepts the connections of peers. The stream layer owns it.
	Listener net.Listener
	// Advertise is the host:port that peers dial; if it is empty, they dial the listener's address.
	Advertise string

	ID      raft.ServerID // this node's server id: name, or name/incarnation
	Cluster string        // cluster name; nodes with another cluster name are refused
	// ClusterID is the cluster identity, which distinguishes clusters with the same name. It is
	// empty if it is not known yet.
	ClusterID string

	// ClusterVersion returns the cluster version, or 0 if this node does not know it. Peers that
	// cannot read that log format are refused.
	ClusterVersion func() fsm.Format
	// OnTooOld is called when an authenticated peer reports a cluster version that this node cannot
	// read. It may be nil.
	OnTooOld func(version fsm.Format)
	// OnSuperseded is called when an authenticated peer reports that the cluster was recovered
	// without this node. Its argument is the identity of the recovered cluster. It may be nil.
	OnSuperseded func(identity string)

	// ServerTLS and ClientTLS secure the connections. If both are nil, connections use plain TCP,
	// and anyone who can reach the port can impersonate a node. ServerTLS must require a client
	// certificate. The Layer sets ServerName in a copy of ClientTLS.
	ServerTLS, ClientTLS *tls.Config
	// Trust has the authorities and the deny list against which the certificates of open streams are verified
	// periodically. It may be nil.
	Trust *pki.TLS

	// Secrets returns the secrets that nodes share where they have no certificates. The first one signs this node's
	// hellos, and a peer's hello is authentic if any of them signed it. They do not protect raft's own traffic. If
	// Secrets is nil, hellos need no signature.
	Secrets func() [][]byte

	// Dial connects to a host:port. It is DialTCP, except in tests that simulate the network.
	Dial func(hostport string, timeout time.Duration) (net.Conn, error)

	// OwnInfo returns the description of this node that it sends in every handshake. It may be nil.
	OwnInfo func() []byte
	// OnHandshake is called for each authenticated peer that dials this node, before Raft gets the
	// connection, and even if the connection is then refused. It must not block, and may be nil.
	OnHandshake func(Handshake)

	// Handshakes records the inbound connections whose handshake fails. If it is nil, they are only logged.
	Handshakes *handshake.Recorder
	// OpenFiles is the process's limit on open files, or 0 if that is unknown. It bounds the unauthenticated connections.
	OpenFiles int

	// OnInboundClosed is called whenever an established connection that a peer opened is closed. It
	// must not block, and may be nil.
	OnInboundClosed func()

	// HandshakeTimeout bounds the TLS handshake and the exchange of hellos together.
	HandshakeTimeout time.Duration
	// MaxStreams bounds the established connections that peers have opened. Beyond it, a connection
	// is refused, and the peer retries. Each peer keeps about six connections open. Package preauth
	// bounds the connections whose handshake is in progress.
	MaxStreams int

	Log *slog.Logger
}

// DefaultConfig returns the default settings. The caller must add the listener and the identity.
func DefaultConfig() Config {
	return Config{
		Dial:             DialTCP,
		ClusterVersion:   func() fsm.Format { return 0 },
		HandshakeTimeout: 5 * time.Second,
		MaxStreams:       1024,
		Log:              slog.New(slog.DiscardHandler),
	}
}

// Validate returns an error that lists every invalid setting, or nil.
func (c Config) Validate() error {
	var errs []error
	for _, p := range []struct {
		wrong bool
		text  string
	}{
		{c.Listener == nil, "no listener"},
		{c.Dial == nil, "no Dial function"},
		{c.ClusterVersion == nil, "no ClusterVersion function"},
		{len(c.ID) > maxHelloText || strings.Contains(string(c.ID), "@"), "a server id must not contain @, nor be longer than 255 bytes"},
		{len(c.ClusterID) > maxHelloText, "the cluster id is longer than 255 bytes"},
		{(c.ServerTLS == nil) != (c.ClientTLS == nil), "TLS for one end only"},
		{c.HandshakeTimeout <= 0 || c.MaxStreams < 1, "the bounds of handshakes and streams must be positive"},
		{c.Log == nil, "no logger"},
	} {
		if p.wrong {
			errs = append(errs, errors.New(p.text))
		}
	}
	return errors.Join(append(errs, access.CheckLabel("node", ident.NodeName(c.ID)), access.CheckLabel("cluster", c.Cluster))...)
}
