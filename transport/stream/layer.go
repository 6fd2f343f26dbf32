package stream

import (
	"errors"
	"fmt"
	"net"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/raft"
	"golang.org/x/time/rate"

	"github.com/tkcoord/tkcoord/internal/security/handshake"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/internal/security/preauth"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
)

// A Layer is the raft.StreamLayer of a node. It dials and accepts connections, and verifies the
// identity of the peer.
//
// At the start of a connection, both ends identify themselves, and the dialler names the server
// that it wants. A connection is refused if the ends belong to different clusters, or if the
// accepting end is not the wanted server. With TLS, each certificate must be issued for the
// access.NodeName of the name that its owner states. Raft itself checks none of this.
//
// Addresses for Dial have the form id@host:port. Transport constructs them.
type Layer struct {
	cfg     Config
	addr    net.Addr
	limiter *preauth.Limiter // bounds the inbound connections until they are established

	ready      chan net.Conn // established connections, for Accept
	failed     chan error    // errors of the listener, for Accept
	done       chan struct{} // closed by Close
	work       sync.WaitGroup
	refusalLog rate.Sometimes // limits the log messages about peers that dial a replaced server

	mu        sync.Mutex // guards the fields below
	accepting bool
	closed    bool
	clusterID string
	streams   map[*stream]struct{}
}

// NewLayer returns a stream layer, which accepts no connections until Accept is called. The Layer's
// Close closes c.Listener.
func NewLayer(c Config) (*Layer, error) {
	if err := c.Validate(); err != nil {
		return nil, fmt.Errorf("raft streams: %w", err)
	}
	if c.Handshakes == nil {
		c.Handshakes = handshake.NewRecorder(c.Log)
	}
	s := &Layer{
		cfg:        c,
		addr:       c.Listener.Addr(),
		limiter:    preauth.NewPeerLimiter(c.OpenFiles, c.Handshakes),
		ready:      make(chan net.Conn),
		failed:     make(chan error),
		done:       make(chan struct{}),
		refusalLog: rate.Sometimes{First: 10, Interval: time.Second},
		clusterID:  c.ClusterID,
		streams:    make(map[*stream]struct{}),
	}
	if c.Advertise != "" {
		s.addr = advertised(c.Advertise)
	}
	host, _, err := net.SplitHostPort(s.addr.String())
	if ip := net.ParseIP(host); err != nil || host == "" || ip != nil && ip.IsUnspecified() {
		return nil, fmt.Errorf("raft streams: peers cannot dial %q: advertise another address", s.addr)
	}
	return s, nil
}

// advertised is the net.Addr at which peers reach this node. It need not resolve on this machine.
type advertised string

func (a advertised) Network() string { return "tcp" }
func (a advertised) String() string  { return string(a) }

// target returns the address for Layer.Dial of the server id at address.
func target(id raft.ServerID, address raft.ServerAddress) raft.ServerAddress {
	return raft.ServerAddress(id) + "@" + address
}

// A stream is one connection, either established or in its handshake.
type stream struct {
	net.Conn          // the connection that Raft uses: TLS, or raw itself
	raw      net.Conn // the underlying connection; closing it never waits for the peer
	layer    *Layer
	peer     *hello // nil until the handshake is complete
	accepted bool   // the peer opened the connection
	// certificate is the peer's certificate. It is nil without Config.Trust.
	certificate *pki.Peer
	// stopWatch ends watchCertificate. It is nil unless watchCertificate was started. layer.mu
	// guards it.
	stopWatch func()
}

// Close implements net.Conn.
func (c *stream) Close() error {
	c.layer.mu.Lock()
	_, open := c.layer.streams[c]
	delete(c.layer.streams, c)
	if c.stopWatch != nil {
		c.stopWatch()
	}
	notify := open && c.accepted && c.peer != nil && c.layer.cfg.OnInboundClosed != nil
	c.layer.mu.Unlock()
	err := c.Conn.Close()
	if notify {
		c.layer.cfg.OnInboundClosed()
	}
	return err
}

// HasInbound reports whether this node has an established connection that server id opened.
func (s *Layer) HasInbound(id raft.ServerID) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	for c := range s.streams {
		if c.accepted && c.peer != nil && c.peer.from == id {
			return true
		}
	}
	return false
}

// selfAddress is the pseudo-address at which a node dials itself; see dialSelf.
const selfAddress = "itself"

// dialSelf opens an in-memory connection from this node to itself. The node uses it to send
// TimeoutNow to its own Raft, and so to start an election.
func (s *Layer) dialSelf() (net.Conn, error) {
	here, there := net.Pipe()
	ends := [2]*stream{{Conn: here, raw: here, layer: s}, {Conn: there, raw: there, layer: s}}
	for _, c := range ends {
		if _, err := s.add(c); err != nil {
			return nil, errors.Join(err, here.Close(), there.Close())
		}
	}
	select {
	case s.ready <- ends[1]:
		return ends[0], nil
	case <-s.done:
		return nil, errors.Join(net.ErrClosed, ends[0].Close(), ends[1].Close())
	}
}

// Addr implements net.Listener. It returns the address that peers dial.
func (s *Layer) Addr() net.Addr { return s.addr }

// dialTimeout bounds the wait for a TCP connection. It is short so that a new attempt is made soon
// after a partition heals, because the kernel's own retries back off exponentially.
const dialTimeout = 2 * time.Second

// keepAlive detects a dead peer within about 10 s.
var keepAlive = net.KeepAliveConfig{Enable: true, Idle: 5 * time.Second, Interval: 2 * time.Second, Count: 3}

// DialTCP opens a TCP connection with keep-alives. It is the default Config.Dial.
func DialTCP(hostport string, timeout time.Duration) (net.Conn, error) {
	d := net.Dialer{Timeout: timeout, KeepAliveConfig: keepAlive}
	return d.Dial("tcp", hostport)
}

// Dial implements raft.StreamLayer.
func (s *Layer) Dial(address raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	at := strings.LastIndexByte(string(address), '@')
	if at < 1 {
		return nil, fmt.Errorf("dial %s: it does not name a server", address)
	}
	id, hostport := raft.ServerID(address[:at]), string(address[at+1:])
	if _, replaced := ident.Replacement(raft.Server{Address: raft.ServerAddress(hostport)}); replaced {
		return nil, fmt.Errorf("dial %s: %s", id, hostport)
	}
	if hostport == selfAddress {
		return s.dialSelf()
	}
	if timeout <= 0 || timeout > dialTimeout {
		timeout = dialTimeout
	}
	raw, err := s.cfg.Dial(hostport, timeout)
	if err != nil {
		return nil, err
	}
	c, _, err := s.handshake(raw, id, purposeRaft)
	if err != nil {
		return nil, fmt.Errorf("dial %s: %w", address, err)
	}
	return c, nil
}

// Accept implements net.Listener. Handshakes run in the background, and Accept returns the
// connections whose handshake has succeeded.
func (s *Layer) Accept() (net.Conn, error) {
	s.mu.Lock()
	if !s.accepting && !s.closed {
		s.accepting = true
		s.work.Go(s.acceptLoop)
	}
	s.mu.Unlock()
	select {
	case c := <-s.ready:
		return c, nil
	case err := <-s.failed:
		return nil, err
	case <-s.done:
		return nil, net.ErrClosed
	}
}

func (s *Layer) acceptLoop() {
	for {
		raw, err := s.cfg.Listener.Accept()
		if err == nil {
			s.work.Go(func() { s.handleInbound(raw) })
			continue
		}
		select {
		case s.failed <- err: // for example, too many open files; Raft logs the error and backs off
		case <-s.done:
			return
		}
	}
}

// hasRoom reports whether fewer than Config.MaxStreams inbound connections are established.
func (s *Layer) hasRoom() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	established := 0
	for c := range s.streams {
		if c.accepted && c.peer != nil {
			established++
		}
	}
	return established < s.cfg.MaxStreams
}

// handleInbound performs the handshake on an accepted connection, and passes the
// connection to Accept if it is for Raft's traffic.
func (s *Layer) handleInbound(raw net.Conn) {
	if tcp, ok := raw.(*net.TCPConn); ok {
		_ = tcp.SetKeepAliveConfig(keepAlive)
	}
	limited := s.limiter.Admit(handshake.Raft, raw)
	watched := s.cfg.Handshakes.Watch(handshake.Raft, limited)
	c, theirs, err := s.handshake(watched, "", purposeRaft)
	if err == nil {
		limited.Authenticate()
	}
	if theirs.authentic && s.cfg.OnHandshake != nil {
		// NB: call this before Raft gets the connection, so that a new leader's address is known by
		// the time Raft reports the leader.
		s.cfg.OnHandshake(Handshake{
			From: theirs.from, ClusterID: theirs.clusterID, Info: []byte(theirs.info),
			Removed: theirs.purpose == purposeNotifyRemoved && theirs.to == s.cfg.ID,
		})
	}
	if theirs.purpose != purposeRaft {
		if err == nil {
			_ = c.Close() // nothing is left to send
		}
		return
	}
	if err != nil {
		s.recordFailure(watched, theirs, err)
		return
	}
	select {
	case s.ready <- c:
	case <-s.done:
		c.Close()
	}
}

// recordFailure records an inbound connection that was refused or failed its handshake. Other errors
// only mean that the peer has gone.
func (s *Layer) recordFailure(conn *handshake.Conn, theirs hello, err error) {
	_, duringTLS := errors.AsType[tlsError](err)
	switch {
	case duringTLS:
		conn.Fail(err)
	case s.wantsPredecessor(theirs): // That is expected until the leader has replaced the old server.
		s.refusalLog.Do(func() { s.cfg.Log.Info("a node has dialed the server that this node has replaced", "err", err) })
	case s.isOtherGeneration(theirs): // The node of the earlier generation stops, and reports that as its own condition.
		s.refusalLog.Do(func() { s.cfg.Log.Info("a node from before or after a recovery has dialed this node", "err", err) })
	case errors.Is(err, ErrRefused) && !errors.Is(err, errDialAgain):
		conn.FailWith(handshake.WrongCluster, err)
	case errors.Is(err, errNotPeer) && s.cfg.ServerTLS == nil && conn.BeganTLS():
		conn.FailWith(handshake.UnexpectedTLS, err)
	case errors.Is(err, errNotPeer):
		conn.FailWith(handshake.WrongProtocol, err)
	}
}

// wantsPredecessor reports whether a node of this cluster has dialed the server that this node was before it
// lost its disk.
func (s *Layer) wantsPredecessor(theirs hello) bool {
	return theirs.cluster == s.cfg.Cluster && theirs.to != s.cfg.ID && ident.NodeName(theirs.to) == ident.NodeName(s.cfg.ID)
}

// isOtherGeneration reports whether an authentic peer belongs to an earlier or a later generation of this node's cluster.
func (s *Layer) isOtherGeneration(theirs hello) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return theirs.authentic && (ident.Supersedes(s.clusterID, theirs.clusterID) || ident.Supersedes(theirs.clusterID, s.clusterID))
}

// add registers a connection so that CloseStreams and Close can close it. It returns the cluster
// identity for this node's hello.
func (s *Layer) add(c *stream) (clusterID string, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return "", net.ErrClosed
	}
	s.streams[c] = struct{}{}
	return s.clusterID, nil
}

// errDialAgain ends the handshake during which a new node learns its cluster's identity. The peer has done nothing wrong.
var errDialAgain = fmt.Errorf("%w: the cluster id became known, dial again", ErrRefused)

// establish marks the handshake of c as complete. It fails if this node's cluster identity changed
// during the handshake.
func (s *Layer) establish(c *stream, mine, theirs hello) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.clusterID != mine.clusterID {
		return errDialAgain
	}
	c.peer = &theirs
	if !s.closed && c.certificate != nil {
		closed := make(chan struct{})
		c.stopWatch = sync.OnceFunc(func() { close(closed) })
		s.work.Go(func() { s.watchCertificate(c, closed) })
	}
	return nil
}

// watchCertificate closes a stream when the peer's certificate has expired, is revoked, or is from
// an authority that is no longer trusted. It runs for dialled and for accepted streams, so such a
// peer neither sends nor receives log entries.
func (s *Layer) watchCertificate(c *stream, closed <-chan struct{}) {
	if err := c.certificate.Watch(closed, nil); err != nil {
		s.cfg.Log.Warn("closing a raft connection whose certificate is no longer valid",
			"remote", c.raw.RemoteAddr().String(), "peer", c.certificate.Certificate().Subject.CommonName, "err", err)
		_ = c.raw.Close() // Raft gets an error when it next uses the stream.
	}
}

// SetClusterID sets the identity of this node's cluster. It closes the connections to peers whose
// hello had another identity or none, so that those peers must repeat the handshake. Nodes of
// different clusters therefore never stay connected. SetClusterID does not block.
func (s *Layer) SetClusterID(id string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if id == s.clusterID {
		return
	}
	s.clusterID = id
	for c := range s.streams {
		if c.peer != nil && c.peer.clusterID != id {
			c.abort()
		}
	}
}

// CloseStreams closes all connections. Raft reopens those that it needs, with new handshakes. Call
// it after the certificates have changed.
func (s *Layer) CloseStreams() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for c := range s.streams {
		c.abort()
	}
}

// abort closes the stream's socket and stops watching the peer's certificate, because Raft may keep
// the stream in its pool and never close it. The layer's mutex must be held.
func (c *stream) abort() {
	c.raw.Close()
	if c.stopWatch != nil {
		c.stopWatch()
	}
}

// Close implements net.Listener. It closes the listener and all connections, and waits for the
// layer's goroutines to exit. It may be called more than once.
func (s *Layer) Close() error {
	s.mu.Lock()
	first := !s.closed
	s.closed = true
	s.mu.Unlock()
	var err error
	if first {
		close(s.done)
		err = s.cfg.Listener.Close()
		s.CloseStreams()
	}
	s.work.Wait()
	return err
}
