package stream

import (
	"crypto/tls"
	"errors"
	"log/slog"
	"net"
	"strings"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/access"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/pki"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
)

// Config describes this end of all raft streams.
type Config struct {
	// Listener accepts the connections of peers. The stream layer owns it.
	Listener net.Listener
	// Advertise is the host:port that peers dial; empty means the listener's.
	Advertise string

	ID      raft.ServerID // of this node: its name, or name/incarnation
	Cluster string        // nodes of a cluster of another name are refused
	// ClusterID is the id of the cluster, which differs for clusters of the same
	// name. Empty means not known yet.
	ClusterID string

	// ClusterVersion returns the level of the cluster as far as this node knows it, 0 if it does
	// not. Peers that read less are refused.
	ClusterVersion func() fsm.Format
	// OnTooOld is called when a peer says that the cluster has a level which this
	// node does not read. It may be nil.
	OnTooOld func(level fsm.Format)
	// OnSuperseded is called when a peer says that the cluster was recovered without this
	// node, with the lineage that it has since. It may be nil.
	OnSuperseded func(lineage string)

	// ServerTLS and ClientTLS secure the streams; both nil mean plain TCP, where
	// anyone who can reach the port can pose as a node. ServerTLS must demand a
	// certificate. ClientTLS is used with ServerName set.
	ServerTLS, ClientTLS *tls.Config
	// Trust has the authorities and the deny list against which the certificates of open streams are verified
	// periodically. It may be nil.
	Trust *pki.TLS

	// Secrets returns the secrets that nodes share where they have no certificates. The first one signs this node's
	// hellos, and a peer's hello is authentic if any of them signed it. They do not protect raft's own traffic. If
	// Secrets is nil, hellos need no signature.
	Secrets func() [][]byte

	// Dial connects to a host:port. It is DialTCP, except in tests with a network
	// of their own.
	Dial func(hostport string, timeout time.Duration) (net.Conn, error)

	// OwnInfo returns the description of this node that it sends in every handshake. It may be nil.
	OwnInfo func() []byte
	// OnHandshake is called for each authenticated peer that dials this node, before Raft gets the
	// connection, and even if the connection is then refused. It must not block, and may be nil.
	OnHandshake func(Handshake)

	// OnInboundClosed is called whenever a stream that a peer opened has ended. It must not
	// block, and may be nil.
	OnInboundClosed func()

	// HandshakeTimeout is how long TLS and the preface may take together.
	HandshakeTimeout time.Duration
	// MaxHandshakes bounds the accepted connections whose handshake is under way,
	// and MaxStreams all that are open. Beyond them new ones are closed at once;
	// peers dial again. A peer has about six open.
	MaxHandshakes, MaxStreams int

	Log *slog.Logger
}

// DefaultConfig returns a configuration without listener and identity.
func DefaultConfig() Config {
	return Config{
		Dial:             DialTCP,
		ClusterVersion:   func() fsm.Format { return 0 },
		HandshakeTimeout: 5 * time.Second,
		MaxHandshakes:    64,
		MaxStreams:       1024,
		Log:              slog.New(slog.DiscardHandler),
	}
}

// Validate reports all problems at once.
func (c Config) Validate() error {
	var errs []error
	for _, p := range []struct {
		wrong bool
		text  string
	}{
		{c.Listener == nil, "no listener"},
		{c.Dial == nil, "no way to dial"},
		{c.ClusterVersion == nil, "nobody to ask for the level"},
		{len(c.ID) > maxPrefaceText || strings.Contains(string(c.ID), "@"), "a server id must not contain @, nor be longer than 255 bytes"},
		{len(c.ClusterID) > maxPrefaceText, "the cluster id is longer than 255 bytes"},
		{(c.ServerTLS == nil) != (c.ClientTLS == nil), "TLS for one end only"},
		{c.HandshakeTimeout <= 0 || c.MaxHandshakes < 1 || c.MaxStreams < 1, "the bounds of handshakes and streams must be positive"},
		{c.Log == nil, "no logger"},
	} {
		if p.wrong {
			errs = append(errs, errors.New(p.text))
		}
	}
	return errors.Join(append(errs, access.CheckLabel("node", ident.NodeName(c.ID)), access.CheckLabel("cluster", c.Cluster))...)
}
