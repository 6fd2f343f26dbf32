package preauth

import (
	"container/list"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/internal/security/handshake"
)

// These constants bound one unauthenticated connection.
const (
	// Timeout is the time from accepting a connection until it must have authenticated or sent a request.
	Timeout = 10 * time.Second
	// IdleTimeout is how long it may then have no open request. It is longer than the idle timeouts of nginx, Caddy
	// and Traefik, so that the client closes an idle connection, and no request is lost because the node closes
	// the connection at the same moment.
	IdleTimeout = 150 * time.Second
	// MaxBytes bounds the received bytes that count against the connection. The count is reset when its last open
	// request ends, and by Conn.SetRetainedBytes.
	MaxBytes = 128 << 10
)

const (
	// maxRead bounds one read in bytes, and thereby the work of one turn.
	maxRead = 2 << 10
	// minReadCost and minRequestCost are the least that a read and a request cost; see NewThrottle. They stand for
	// the work that no turn measures, such as system calls and handlers.
	minReadCost    = 50 * time.Microsecond
	minRequestCost = 2 * time.Millisecond
	// byteCost is what a byte costs once the connection has made a request. It is about twice the time that the
	// costliest input takes, which is tiny headers or frames.
	byteCost = 500 * time.Nanosecond
	// handshakeReads is the number of reads in which an ordinary handshake completes.
	handshakeReads = 8
)

var (
	errTimeout  = errors.New("the peer has not authenticated in time")
	errTooLarge = fmt.Errorf("the peer has sent more than %d bytes without authenticating", MaxBytes)
)

// A Conn is a connection under a Limiter. Until it is authenticated, each Read waits for a turn of a
// Throttle before it returns data.
//
// Until the first request, one goroutine serves the connection. The turn then lasts until the next call of a method that
// reads, writes or changes the connection's state, and so measures the processing of that data, such as a step of a TLS
// handshake. Afterwards, servers work in several goroutines and stop reading when they like, so the time between two calls
// means nothing. A turn then ends at once, and its cost follows from the number of bytes.
//
// Reads and writes of a connection that the limiter has closed fail with net.ErrClosed.
type Conn struct {
	net.Conn
	limiter  *Limiter
	listener handshake.Listener
	prefix   netip.Prefix

	authenticated atomic.Bool
	turn          atomic.Pointer[turn] // nil between turns
	closed        chan struct{}
	closing       sync.Once

	// The limiter's mutex guards the fields below.
	source *source // nil once the connection has left the limiter
	// list is the source's list that holds the connection, place is its element there, and since is when it was last moved.
	list     *list.List
	place    *list.Element
	sequence uint64
	since    time.Time
	expiry   *time.Timer
	// received counts bytes for MaxBytes, requests the open requests, and reads the reads that have returned data.
	slots, received, requests, reads int
	// hasRequested is true from the first request on.
	hasRequested bool
}

// Authenticate releases the connection from all bounds of its limiter. The server must bound it from then on. Later connections
// from the same address are evicted after those of unknown addresses. Further calls do nothing.
func (c *Conn) Authenticate() { c.release(true) }

// ReleaseAnonymous is like Authenticate for a peer that needs no credentials. Its address gains nothing.
func (c *Conn) ReleaseAnonymous() { c.release(false) }

func (c *Conn) release(isTrusted bool) {
	if !c.lockIfLimited() {
		return
	}
	c.limiter.remove(c)
	if isTrusted {
		c.limiter.trust(c.prefix)
	}
	c.authenticated.Store(true)
	c.limiter.mu.Unlock()
	c.endTurn()
}

// IsAuthenticated reports whether Authenticate has released the connection.
func (c *Conn) IsAuthenticated() bool { return c.authenticated.Load() }

// BeginRequest reports that a request has begun to arrive from a peer that has not authenticated, such as a health
// probe. The connection has no timeout while a request is open. BeginRequest does not block. Call end exactly once,
// when the server holds nothing for the request any more.
func (c *Conn) BeginRequest() (end func()) {
	l := c.limiter
	if !c.lockIfLimited() {
		return func() {}
	}
	c.requests++
	c.hasRequested = true
	c.expiry.Stop()
	l.settleAndUnlock(c)
	c.endTurn() // NB: This must follow the change of hasRequested, which a concurrent Read checks after it has stored its turn.
	return func() {
		if !c.lockIfLimited() {
			return
		}
		c.requests--
		if c.requests == 0 {
			c.received = 0
			c.expiry.Reset(IdleTimeout)
		}
		l.settleAndUnlock(c)
	}
}

// OpenRequests returns the number of the requests that have begun and not ended, or 0 if the connection has left its limiter.
func (c *Conn) OpenRequests() int {
	if !c.lockIfLimited() {
		return 0
	}
	defer c.limiter.mu.Unlock()
	return c.requests
}

// SetRetainedBytes reports that the server still holds only this many of the bytes that it has received. It is for protocols
// whose connections may always have an open request.
func (c *Conn) SetRetainedBytes(retained int) {
	if c.lockIfLimited() {
		c.received = retained
		c.limiter.settleAndUnlock(c)
	}
}

// WaitToServe blocks until a request on the connection may be served, which is at once if the connection is
// authenticated. It returns ErrBusy after MaxWait, and net.ErrClosed if the connection is closed.
func (c *Conn) WaitToServe() error {
	if c.authenticated.Load() {
		return nil
	}
	t, err := c.limiter.requests.begin(c.closed, c.prefix, 0, false)
	t.end()
	if c.isClosed() {
		return net.ErrClosed
	}
	return err
}

// lockIfLimited locks the limiter's mutex and returns true, unless the connection has left the
// limiter.
func (c *Conn) lockIfLimited() bool {
	if c.authenticated.Load() {
		return false
	}
	c.limiter.mu.Lock()
	if c.source == nil {
		c.limiter.mu.Unlock()
		return false
	}
	return true
}

// Read implements net.Conn. The wait for a turn ignores the read deadline.
func (c *Conn) Read(p []byte) (int, error) {
	if c.authenticated.Load() {
		return c.Conn.Read(p)
	}
	c.endTurn()
	n, err := c.Conn.Read(p[:min(len(p), maxRead)])
	if n > 0 {
		c.awaitTurn(n)
	}
	if c.isClosed() {
		return 0, net.ErrClosed
	}
	return n, err
}

// awaitTurn accounts for n received bytes, and blocks until they may be processed or the connection is closed.
func (c *Conn) awaitTurn(n int) {
	l := c.limiter
	if !c.lockIfLimited() {
		return
	}
	c.reads++
	// A handshake that has begun goes ahead of its address's new ones, so that the work on it is not wasted.
	first, cost := c.reads > 1 && c.reads <= handshakeReads, time.Duration(0)
	if c.hasRequested {
		first, cost = false, time.Duration(n)*byteCost
	}
	reads := l.reads
	if c.source.isTrusted {
		reads = l.trustedReads
	}
	l.mu.Unlock()
	t, err := reads.begin(c.closed, c.prefix, cost, first)
	if err != nil {
		c.Abort(err)
		return
	}
	c.turn.Store(t)
	if !c.lockIfLimited() {
		c.endTurn()
		return
	}
	if c.list == &c.source.unserved {
		l.moveToBack(c, &c.source.served)
	}
	c.received += n // NB: A call of SetRetainedBytes during the wait would have dropped these bytes.
	received, hasRequested := c.received, c.hasRequested
	l.settleAndUnlock(c)
	if received > MaxBytes {
		c.Abort(errTooLarge)
	} else if hasRequested {
		c.endTurn()
	}
}

func (c *Conn) endTurn() {
	if c.turn.Load() != nil {
		c.turn.Swap(nil).end()
	}
}

// Write implements net.Conn.
func (c *Conn) Write(p []byte) (int, error) {
	c.endTurn() // The peer decides how long the write takes.
	n, err := c.Conn.Write(p)
	if err != nil && c.isClosed() {
		err = net.ErrClosed
	}
	return n, err
}

// Close implements net.Conn.
func (c *Conn) Close() error {
	c.leaveLimiter()
	c.closing.Do(func() { close(c.closed) })
	c.endTurn()
	return c.Conn.Close()
}

func (c *Conn) isClosed() bool {
	select {
	case <-c.closed:
		return true
	default:
		return false
	}
}

// leaveLimiter reports whether the connection was still under its limiter.
func (c *Conn) leaveLimiter() bool {
	c.limiter.mu.Lock()
	defer c.limiter.mu.Unlock()
	return c.limiter.remove(c)
}

// Abort closes the connection because it has exceeded a bound, unless it has left its limiter.
func (c *Conn) Abort(why error) {
	if c.leaveLimiter() {
		c.closeFor(why)
	}
}

// closeFor closes a connection that has exceeded a bound. A timeout is not recorded, because TCP health probes and
// browsers leave connections unused.
func (c *Conn) closeFor(why error) {
	_ = c.Close() // The server learns of it when it next uses the connection.
	if r := c.limiter.recorder; r != nil && !errors.Is(why, errTimeout) {
		r.Record(handshake.Failure{Listener: c.listener, Cause: handshake.OverLimit, Address: c.RemoteAddr().String(), Detail: why.Error()})
	}
}
