package guard

import (
	"net"
	"sync"
)

// gracefulGoAway is a GOAWAY frame with the highest stream id and the code NO_ERROR. It tells a client
// to finish its calls on this connection and to open another connection for new calls.
var gracefulGoAway = []byte{0, 0, 8, frameGoAway, 0, 0, 0, 0, 0, 0x7f, 0xff, 0xff, 0xff, 0, 0, 0, 0}

// A drainableConn is the server's end of an HTTP/2 connection that can ask the client to reconnect.
// grpc.Server can drain only all of its connections at once, and closing a connection would fail the
// calls in flight. So drainableConn follows the frames that gRPC writes and inserts a GOAWAY frame
// between two of them. gRPC need not know about the frame, because it refuses no stream.
type drainableConn struct {
	net.Conn
	// incomplete follows the frames in the other direction. It may be nil.
	incomplete *incompleteRequests
	// unsent is closed with the connection. It may be nil.
	unsent *unsentResponses

	// mu serializes writes and guards the fields below.
	mu sync.Mutex
	// written follows the frames that gRPC writes.
	written frameScanner
	// mayFollow is true if a GOAWAY frame may follow the current frame: the preface has been sent
	// and no header block is open.
	mayFollow bool
	// wanted is true once goAway has been called.
	wanted bool
	// sent is true once gRPC or flushGoAway has written a GOAWAY frame.
	sent bool
}

// Read implements net.Conn. It fails, so that gRPC closes the connection, if the client's incomplete
// requests take too much memory. A single call cannot be refused in that state.
func (c *drainableConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if c.incomplete == nil {
		return n, err
	}
	if err := c.incomplete.advance(p[:n]); err != nil {
		return 0, err
	}
	return n, err
}

// Close implements net.Conn.
func (c *drainableConn) Close() error {
	if c.incomplete != nil {
		c.incomplete.close()
	}
	if c.unsent != nil {
		c.unsent.close()
	}
	return c.Conn.Close()
}

// Write implements net.Conn.
func (c *drainableConn) Write(p []byte) (int, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	n, err := c.Conn.Write(p)
	c.advance(p[:n])
	if err == nil {
		c.flushGoAway()
	}
	return n, err
}

// goAway sends the GOAWAY frame now, or after the first write that ends at a frame boundary. It
// blocks while the client does not read.
func (c *drainableConn) goAway() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.wanted = true
	c.flushGoAway()
}

// flushGoAway writes the GOAWAY frame if it is wanted and the connection is between two frames. The
// caller must hold c.mu.
func (c *drainableConn) flushGoAway() {
	isDue := c.wanted && !c.sent
	mayInsertFrame := c.mayFollow && c.written.isBetweenFrames()
	if isDue && mayInsertFrame {
		c.sent = true
		_, _ = c.Conn.Write(gracefulGoAway) // If this write fails, gRPC's next read or write fails too.
	}
}

// advance updates the position in the stream of frames after p was written.
func (c *drainableConn) advance(p []byte) {
	for len(p) > 0 {
		f, rest, _ := c.written.scan(p)
		p = rest
		if f.endsStream() && c.incomplete != nil {
			c.incomplete.reset(f.stream)
		}
		if !f.first {
			continue
		}
		c.mayFollow = !f.hasHeaders() || f.flags&flagEndHeaders != 0
		c.sent = c.sent || f.kind == frameGoAway
	}
}
