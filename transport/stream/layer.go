package stream

import (
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/raft"
	"golang.org/x/time/rate"

	"github.com/tkcoord/tkcoord/internal/pki"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
)

// A Layer is the raft.StreamLayer of a node. It makes and accepts
// connections, and checks who the peer is.
//
// At the start of a connection both ends say who they are, and the dialler says
// which server it wants. Each end refuses a server of another cluster or
// another server than that. With TLS each certificate must be for access.NodeName of
// the name that its owner says. Raft itself checks none of this.
//
// Addresses for Dial have the form id@host:port; Transport makes them.
type Layer struct {
	cfg   Config
	addr  net.Addr
	slots chan struct{} // one token per handshake under way

	ready      chan net.Conn // to Accept
	failed     chan error    // likewise, from the listener
	done       chan struct{} // closed by Close
	work       sync.WaitGroup
	refusalLog rate.Sometimes // refusals in the log

	mu        sync.Mutex // guards the rest
	accepting bool
	closed    bool
	clusterID string
	streams   map[*stream]struct{}
}

// NewLayer returns a stream layer. It accepts nothing before Accept is
// called. Close closes the listener, also if an error is returned here.
func NewLayer(c Config) (*Layer, error) {
	if err := c.Validate(); err != nil {
		return nil, fmt.Errorf("raft streams: %w", err)
	}
	s := &Layer{
		cfg:        c,
		addr:       c.Listener.Addr(),
		slots:      make(chan struct{}, c.MaxHandshakes),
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

// advertised is an address as peers know it, which need not resolve here.
type advertised string

func (a advertised) Network() string { return "tcp" }
func (a advertised) String() string  { return string(a) }

// target is the address that Dial takes.
func target(id raft.ServerID, address raft.ServerAddress) raft.ServerAddress {
	return raft.ServerAddress(id) + "@" + address
}

// A stream is one connection, open or in its handshake.
type stream struct {
	net.Conn          // what raft uses: TLS, or raw
	raw      net.Conn // closing this one never waits for the peer
	layer    *Layer
	peer     *hello // nil until the handshake is complete
	accepted bool   // the peer opened it
	// certificate is the peer's. It is nil without Config.Trust.
	certificate *pki.Peer
	// stopWatch ends watchCertificate. It is nil unless that was started, and layer.mu guards it.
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

// HasInbound reports whether a peer has a stream to this node that it opened.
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

// selfAddress is the address of a node for itself.
const selfAddress = "itself"

// dialSelf opens a stream from this node to itself, without a network. The node uses
// it to make its own raft call an election.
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

// Addr implements net.Listener: the address that peers dial.
func (s *Layer) Addr() net.Addr { return s.addr }

// dialTimeout bounds the wait for a TCP connection. It is short so that after a
// partition a fresh attempt is made soon: the kernel repeats its own ever more
// rarely.
const dialTimeout = 2 * time.Second

// keepAlive finds a peer that is gone within about 10 s.
var keepAlive = net.KeepAliveConfig{Enable: true, Idle: 5 * time.Second, Interval: 2 * time.Second, Count: 3}

// DialTCP dials for a Layer.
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

// Accept implements net.Listener. Handshakes go on beside it; it returns the
// connections for which they are over.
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
		switch {
		case err != nil: // out of files, say: raft logs it and slows down
			select {
			case s.failed <- err:
			case <-s.done:
				return
			}
		case !s.acquireSlot():
			s.logRefusal(raw, hello{}, errors.New("too many connections"))
			raw.Close()
		default:
			s.work.Go(func() { s.handleInbound(raw) })
		}
	}
}

// acquireSlot takes a slot for a handshake, if there is one and a stream may be added.
func (s *Layer) acquireSlot() bool {
	s.mu.Lock()
	full := len(s.streams) >= s.cfg.MaxStreams
	s.mu.Unlock()
	if full {
		return false
	}
	select {
	case s.slots <- struct{}{}:
		return true
	default:
		return false
	}
}

// handleInbound shakes hands with a peer that dialled, and gives up its slot.
func (s *Layer) handleInbound(raw net.Conn) {
	if tcp, ok := raw.(*net.TCPConn); ok {
		_ = tcp.SetKeepAliveConfig(keepAlive)
	}
	c, theirs, err := s.handshake(raw, "", purposeRaft)
	<-s.slots
	if theirs.authentic && s.cfg.OnHandshake != nil {
		// NB: before raft gets the connection, so that a new leader's address is already known
		s.cfg.OnHandshake(Handshake{
			From: theirs.from, ClusterID: theirs.clusterID, Info: []byte(theirs.info),
			Removed: theirs.purpose == purposeExpel && theirs.to == s.cfg.ID,
		})
	}
	if theirs.purpose != purposeRaft {
		if err == nil {
			_ = c.Close() // nothing is left to send
		}
		return
	}
	if err != nil {
		s.logRefusal(raw, theirs, err)
		return
	}
	select {
	case s.ready <- c:
	case <-s.done:
		c.Close()
	}
}

// logRefusal logs a connection that came to nothing. The other end has the reason
// from its Dial. A peer that leaves without a word is a probe.
func (s *Layer) logRefusal(raw net.Conn, theirs hello, err error) {
	if errors.Is(err, io.EOF) || errors.Is(err, net.ErrClosed) {
		s.cfg.Log.Debug("raft connection without a handshake", "remote", raw.RemoteAddr().String())
		return
	}
	s.refusalLog.Do(func() {
		s.cfg.Log.Warn("raft connection refused", "remote", raw.RemoteAddr().String(), "peer", string(theirs.from), "err", err)
	})
}

// add makes a connection known to CloseStreams and Close, and returns the
// cluster id to introduce ourselves with.
func (s *Layer) add(c *stream) (clusterID string, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return "", net.ErrClosed
	}
	s.streams[c] = struct{}{}
	return s.clusterID, nil
}

// establish ends a handshake, unless we learnt our cluster id during it.
func (s *Layer) establish(c *stream, mine, theirs hello) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.clusterID != mine.clusterID {
		return fmt.Errorf("%w: the cluster id became known, dial again", ErrRefused)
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

// SetClusterID sets the id of the cluster that this node belongs to, once its
// log tells it. It closes the streams to peers that said another id, or none:
// they have to say it again on a new connection. So no two nodes of different
// clusters stay connected. It does not block.
func (s *Layer) SetClusterID(id string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if id == s.clusterID {
		return
	}
	s.clusterID = id
	for c := range s.streams {
		if c.peer != nil && c.peer.clusterID != id {
			c.raw.Close()
		}
	}
}

// CloseStreams closes all streams. Raft opens those that it needs again, with
// new handshakes. Call it after a change of certificates.
func (s *Layer) CloseStreams() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for c := range s.streams {
		c.raw.Close()
		if c.stopWatch != nil {
			c.stopWatch() // Raft may keep the stream in its pool and never close it.
		}
	}
}

// Close implements net.Listener. It closes all streams and returns when nothing
// of the layer runs any more. It may be called twice.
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
