package guard

import (
	"bytes"
	"errors"
	"net"
	"time"

	"github.com/tkcoord/tkcoord/internal/security/preauth"
)

var (
	errStreamOrder = errors.New("the peer has reused an HTTP/2 stream")
	errCompressed  = errors.New("the peer has sent a compressed or padded message without authenticating")
)

// A strangerHTTP2Conn reports the requests of an HTTP/2 connection to the connection's preauth.Limiter, until the client has
// authenticated. It follows the frames, because gRPC tells a server too little: gRPC answers malformed requests and
// unknown methods by itself, and ends a call while its response still waits for flow control.
//
// gRPC gets the headers of one request at a time, and has passed them to Guard.Tap before it reads again. A request
// that has not authenticated the connection waits for its turn in that next Read. A request with a valid token therefore
// waits only for earlier requests without one on the same connection.
type strangerHTTP2Conn struct {
	net.Conn
	limited *preauth.Conn
	// mustWaitForTurn is true if the last Read has ended with the headers of a request. Only Read uses it.
	mustWaitForTurn bool

	// lock has a capacity of one, and guards the fields below. Only Read changes unread, and so may read it without
	// the lock. Write holds the lock while it blocks, so a client that does not read cannot queue more responses.
	lock chan struct{}
	// unread has arrived after the headers of a request, and has not been passed to gRPC.
	unread     []byte
	in, out    frameScanner
	hasPreface bool
	// requests has the streams that the client has not reset, and whose response has not been written completely.
	requests   map[uint32]*strangerRequest
	lastStream uint32
	// retained is the sum of the requests' bytes.
	retained int
	// largestHeaders is the size of the largest header block on the wire. gRPC's decoder keeps a buffer of that size, and
	// so does its encoder after it has quoted a malformed header in an error.
	largestHeaders int
}

// A strangerRequest is an open stream of a strangerHTTP2Conn.
type strangerRequest struct {
	end     func()
	bytes   int
	message incompleteMessage
}

func newStrangerHTTP2Conn(conn net.Conn, limited *preauth.Conn) *strangerHTTP2Conn {
	return &strangerHTTP2Conn{
		Conn: conn, limited: limited,
		lock: make(chan struct{}, 1), in: newClientScanner(), requests: make(map[uint32]*strangerRequest),
	}
}

// Read implements net.Conn.
func (c *strangerHTTP2Conn) Read(p []byte) (n int, err error) {
	if c.mustWaitForTurn {
		c.mustWaitForTurn = false
		if err := c.limited.WaitToServe(); err != nil {
			c.limited.Abort(err)
			return 0, err
		}
	}
	if len(c.unread) > 0 {
		n = copy(p, c.unread)
	} else {
		n, err = c.Conn.Read(p)
		if n == 0 || c.limited.IsAuthenticated() {
			return n, err
		}
	}
	n, refusal := c.takeNextRequest(p[:n])
	if refusal != nil {
		time.Sleep(closeGrace) // A client with a wrong token must first get the status of its call, or it would suspect an outage.
		c.limited.Abort(refusal)
		return 0, refusal
	}
	return n, err
}

// takeNextRequest returns how many bytes of p Read may pass to gRPC, and leaves the others in c.unread. p is the
// beginning of c.unread unless that is empty. After an error, the connection must be closed.
func (c *strangerHTTP2Conn) takeNextRequest(p []byte) (n int, _ error) {
	c.lock <- struct{}{}
	defer func() { <-c.lock }()
	rest, err := c.scanRequests(p)
	if err != nil {
		return 0, err
	}
	n = len(p) - len(rest)
	if len(c.unread) > 0 {
		c.unread = c.unread[n:]
	} else {
		c.unread = bytes.Clone(rest)
	}
	if len(c.unread) == 0 {
		c.unread = nil
	}
	return n, nil
}

// scanRequests follows the client's frames up to the end of the next request's headers, and returns the remaining bytes.
// The caller must hold c.lock.
func (c *strangerHTTP2Conn) scanRequests(p []byte) (rest []byte, _ error) {
	for len(p) > 0 && !c.limited.IsAuthenticated() {
		f, rest, ok := c.in.scan(p)
		if !ok {
			break
		}
		if err := c.applyClientFrame(f); err != nil {
			return nil, err
		}
		if f.last && f.hasHeaders() && f.flags&flagEndHeaders != 0 {
			c.mustWaitForTurn = true
			return rest, nil
		}
		p = rest
	}
	return nil, nil
}

// applyClientFrame returns an error if the connection must be closed. The caller must hold c.lock.
func (c *strangerHTTP2Conn) applyClientFrame(f framePiece) error {
	switch {
	case !c.hasPreface && f.last:
		c.hasPreface = true
		c.limited.BeginRequest()() // A client may connect long before its first call.
	case f.first && f.kind == frameHeaders:
		if f.stream <= c.lastStream {
			return errStreamOrder
		}
		c.lastStream, c.requests[f.stream] = f.stream, &strangerRequest{end: c.limited.BeginRequest()}
	case f.last && f.kind == frameResetStream:
		c.endRequest(f.stream)
	}
	r := c.requests[f.stream]
	if r == nil {
		return nil
	}
	r.bytes += len(f.payload)
	c.retained += len(f.payload)
	if f.hasHeaders() {
		c.largestHeaders = max(c.largestHeaders, r.bytes)
	}
	if f.kind == frameData {
		r.message.advance(f)
		if r.message.compressed || r.message.opaque {
			return errCompressed // The limiter counts only the bytes on the wire.
		}
	}
	return nil
}

// endRequest does nothing if the stream is not open. The caller must hold c.lock.
func (c *strangerHTTP2Conn) endRequest(stream uint32) {
	if r := c.requests[stream]; r != nil {
		delete(c.requests, stream)
		c.retained -= r.bytes
		r.end()
		c.reportRetained()
	}
}

// reportRetained tells the limiter how many of the received bytes still take memory. The caller must hold c.lock.
func (c *strangerHTTP2Conn) reportRetained() {
	c.limited.SetRetainedBytes(max(c.retained, c.largestHeaders) + len(c.unread))
}

// Write implements net.Conn.
func (c *strangerHTTP2Conn) Write(p []byte) (int, error) {
	if c.limited.IsAuthenticated() {
		return c.Conn.Write(p)
	}
	c.lock <- struct{}{}
	defer func() { <-c.lock }()
	n, err := c.Conn.Write(p)
	for p = p[:n]; len(p) > 0; {
		f, rest, ok := c.out.scan(p)
		if ok && f.endsStream() {
			c.endRequest(f.stream)
		}
		p = rest
	}
	c.reportRetained() // Otherwise the pings and other calls beside a long stream would add up to preauth.MaxBytes.
	return n, err
}
