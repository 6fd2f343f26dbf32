package admission

import (
	"context"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/peer"
)

const (
	// pacedReadBytes bounds one read of a paced connection, so that a read cannot overdraw the credit by much.
	pacedReadBytes = 2 << 10
	// maxBacklogTime is how long a paced connection may have unread data without a break. Its client is then
	// asked to reconnect, and if the backlog lasts as long again, the connection is closed. A call's
	// deadline starts only when the node reads the call, so closing is the only way to discard calls
	// whose callers have left.
	maxBacklogTime = 2 * time.Second
)

// A Conn is a client's connection, below TLS. It notices calls that wait in the socket, and lets the
// gate slow down a client whose calls are being shed.
type Conn struct {
	net.Conn
	gate *Gate

	// Drain asks the client to send new calls on another connection, and may block. It must be set
	// before the first call arrives.
	Drain func()

	// flow is the caller with a backlog who has used the connection last, or nil.
	flow atomic.Pointer[flow]
	// backloggedSince is when reads began to fill their whole buffer, or nil if the last read emptied
	// the socket.
	backloggedSince atomic.Pointer[time.Time]
	// drainedAt is when Drain was called. Only Read uses it.
	drainedAt time.Time

	closed  chan struct{}
	closing sync.Once
}

// NewConn wraps a connection that a server with the gate's Tap has accepted.
func (g *Gate) NewConn(raw net.Conn) *Conn {
	return &Conn{Conn: raw, gate: g, closed: make(chan struct{})}
}

// A localAddr leads from the context of a call to its Conn, through the layers of TLS and gRPC.
type localAddr struct {
	net.Addr
	conn *Conn
}

// LocalAddr implements net.Conn.
func (c *Conn) LocalAddr() net.Addr { return localAddr{c.Conn.LocalAddr(), c} }

type connKey struct{}

// WithConn returns a child of ctx for a call that has arrived on c. A gRPC call needs none, because its peer names c.
func WithConn(ctx context.Context, c *Conn) context.Context {
	return context.WithValue(ctx, connKey{}, c)
}

// connOf returns the connection of a call, or nil if the server does not use NewConn.
func connOf(ctx context.Context) *Conn {
	if c, ok := ctx.Value(connKey{}).(*Conn); ok {
		return c
	}
	p, ok := peer.FromContext(ctx)
	if !ok {
		return nil
	}
	local, _ := p.LocalAddr.(localAddr)
	return local.conn
}

// Close implements net.Conn.
func (c *Conn) Close() error {
	c.closing.Do(func() { close(c.closed) })
	return c.Conn.Close()
}

// Read implements net.Conn.
func (c *Conn) Read(p []byte) (int, error) {
	if c.gate.congested.Load() {
		c.gate.tickIfOverdue()
	}
	paced := c.awaitPulse()
	if paced {
		if c.isHopeless() {
			return 0, ErrOverloaded // gRPC closes the connection.
		}
		p = p[:min(len(p), pacedReadBytes)]
	}
	since, begin := c.backloggedSince.Load(), time.Time{}
	if since != nil {
		begin = time.Now()
	}
	n, err := c.Conn.Read(p)
	if paced {
		c.gate.mu.Lock()
		c.gate.pacer.chargeRead(float64(n) / bytesPerReadWeight)
		c.gate.mu.Unlock()
	}
	switch {
	case n < len(p), since != nil && time.Since(begin) > c.gate.cfg.MaxDelay/2: // A read that blocked found the socket empty.
		c.backloggedSince.Store(nil)
	case since == nil:
		now := time.Now()
		c.backloggedSince.Store(&now)
	case time.Since(*since) > c.gate.cfg.MaxDelay:
		c.gate.mu.Lock()
		c.gate.markCongested() // Tap then looks at the connection.
		c.gate.mu.Unlock()
	}
	return n, err
}

// awaitPulse blocks until the connection may be read, and reports whether it is being paced.
func (c *Conn) awaitPulse() bool {
	for f := c.flow.Load(); f != nil; f = c.flow.Load() {
		var resumed <-chan struct{}
		c.gate.mu.Lock()
		paced := f.isShed() && c.gate.pacer.active
		if paced {
			resumed = c.gate.pacer.pauseRead()
		} else if !f.isShed() && f.waiting == 0 {
			c.flow.Store(nil)
		}
		c.gate.mu.Unlock()
		if resumed == nil {
			return paced
		}
		select {
		case <-resumed:
		case <-c.closed:
			return false
		}
	}
	return false
}

// backlogTime returns for how long the socket has not been empty. c may be nil.
func (c *Conn) backlogTime() time.Duration {
	if c == nil {
		return 0
	}
	if since := c.backloggedSince.Load(); since != nil {
		return time.Since(*since)
	}
	return 0
}

// isHopeless asks the client to reconnect if the backlog has lasted too long, and reports whether
// the connection must be closed.
func (c *Conn) isHopeless() bool {
	if c.backlogTime() < maxBacklogTime {
		return false
	}
	if c.drainedAt.IsZero() {
		c.drainedAt = time.Now()
		go c.Drain() // The goroutine ends with the connection at the latest.
	}
	if time.Since(c.drainedAt) < maxBacklogTime {
		return false
	}
	c.gate.log.Log(slog.LevelWarn, "close", "closing a connection that sends calls faster than the node can refuse them",
		"address", c.RemoteAddr().String())
	return true
}

// follow makes the connection paced while f is being shed. c may be nil.
func (c *Conn) follow(f *flow) {
	if c != nil {
		c.flow.Store(f)
	}
}
