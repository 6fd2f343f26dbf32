package guard

import (
	"net"
	"sync"
)

// An idleHTTP2Conn tells its account whether an HTTP/2 connection has a request in progress. It follows the frames, because gRPC
// ends a call before the call's response has been written.
type idleHTTP2Conn struct {
	net.Conn
	account *account

	mu      sync.Mutex // guards the fields below
	in, out frameScanner
	// open has the streams that the client has not reset, and whose response has not been written completely.
	open       map[uint32]struct{}
	lastStream uint32
}

func newIdleHTTP2Conn(conn net.Conn, a *account) *idleHTTP2Conn {
	return &idleHTTP2Conn{Conn: conn, account: a, in: newClientScanner(), open: make(map[uint32]struct{})}
}

// Read implements net.Conn.
func (c *idleHTTP2Conn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if evicted := c.follow(&c.in, p[:n], c.applyClientFrame); evicted != nil {
		return 0, evicted
	}
	return n, err
}

// Write implements net.Conn.
func (c *idleHTTP2Conn) Write(p []byte) (int, error) {
	n, err := c.Conn.Write(p)
	_ = c.follow(&c.out, p[:n], c.applyServerFrame) // Read reports an eviction.
	return n, err
}

// follow passes the frames in p to apply, and returns the error of account.setBusy.
func (c *idleHTTP2Conn) follow(frames *frameScanner, p []byte, apply func(framePiece)) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	wasBusy := len(c.open) > 0
	for len(p) > 0 {
		f, rest, ok := frames.scan(p)
		if ok {
			apply(f)
		}
		p = rest
	}
	if isBusy := len(c.open) > 0; isBusy != wasBusy {
		return c.account.setBusy(isBusy)
	}
	return nil
}

func (c *idleHTTP2Conn) applyClientFrame(f framePiece) {
	switch {
	case f.kind == frameHeaders && f.stream > c.lastStream:
		c.lastStream, c.open[f.stream] = f.stream, struct{}{}
	case f.kind == frameResetStream:
		delete(c.open, f.stream)
	}
}

func (c *idleHTTP2Conn) applyServerFrame(f framePiece) {
	if f.endsStream() {
		delete(c.open, f.stream)
	}
}
