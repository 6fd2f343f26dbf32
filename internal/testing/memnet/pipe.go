package memnet

import (
	"io"
	"net"
	"os"
	"sync"
	"syscall"
	"time"
)

// A pipe is one direction of a connection. Bytes arrive in order, after the delay of the link. As
// with TCP, they are held back while the link is cut, and the sender blocks if the receiver does
// not read.
//
// A pipe waits on a sync.Cond, which testing/synctest counts as idle, so virtual time keeps
// advancing.
type pipe struct {
	net *Network
	// from and to are the IP addresses of the sender and the receiver.
	from, to string

	mu       sync.Mutex // guards the fields below
	change   *sync.Cond
	segments []segment
	size     int
	// writeClosed is true once the sender has closed its end. The remaining segments are still
	// delivered.
	writeClosed bool
	// readClosed is true once the receiver has closed its end.
	readClosed bool
	err        error
	// reverse is the other direction of the same connection.
	reverse       *pipe
	readDeadline  deadline
	writeDeadline deadline
}

type segment struct {
	data []byte
	at   time.Time
}

// A deadline is a read or write deadline. The zero value means no deadline.
type deadline struct {
	at    time.Time
	timer *time.Timer
}

// windowBytes bounds the bytes that have been written but not yet read, like a TCP window.
const windowBytes = 256 << 10

// newPipes returns the two directions of a connection.
func newPipes(n *Network, from, to string) (forward, back *pipe) {
	forward, back = &pipe{net: n, from: from, to: to}, &pipe{net: n, from: to, to: from}
	forward.change, back.change = sync.NewCond(&forward.mu), sync.NewCond(&back.mu)
	forward.reverse, back.reverse = back, forward
	return forward, back
}

func (p *pipe) wake() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.change.Broadcast()
}

// setDeadline sets d, which is one of the deadlines of p.
func (p *pipe) setDeadline(d *deadline, at time.Time) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if d.timer != nil {
		d.timer.Stop()
		d.timer = nil
	}
	d.at = at
	if !at.IsZero() {
		d.timer = time.AfterFunc(time.Until(at), p.wake)
	}
	p.change.Broadcast()
}

func (d *deadline) expired() bool { return !d.at.IsZero() && !time.Now().Before(d.at) }

func (p *pipe) read(b []byte) (int, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for {
		switch {
		case p.err != nil:
			return 0, p.err
		case p.readClosed:
			return 0, net.ErrClosed
		case p.readDeadline.expired():
			return 0, os.ErrDeadlineExceeded
		case len(b) == 0:
			return 0, nil
		case p.arrived():
			return p.take(b), nil
		case p.writeClosed && len(p.segments) == 0:
			return 0, io.EOF
		}
		p.change.Wait()
	}
}

// arrived reports whether the first segment can be read. The caller must hold p.mu.
func (p *pipe) arrived() bool {
	return len(p.segments) > 0 && !time.Now().Before(p.segments[0].at) && !p.net.isCut(p.from, p.to)
}

func (p *pipe) take(b []byte) (n int) {
	for n < len(b) && len(p.segments) > 0 && !time.Now().Before(p.segments[0].at) {
		s := &p.segments[0]
		k := copy(b[n:], s.data)
		n += k
		s.data = s.data[k:]
		if len(s.data) == 0 {
			p.segments = p.segments[1:]
		}
	}
	p.size -= n
	p.change.Broadcast()
	return n
}

func (p *pipe) write(b []byte) (int, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for {
		switch {
		case p.err != nil:
			return 0, p.err
		case p.writeClosed:
			return 0, net.ErrClosed
		case p.writeDeadline.expired():
			return 0, os.ErrDeadlineExceeded
		case p.size == 0 || p.size+len(b) <= windowBytes:
			p.send(b)
			return len(b), nil
		}
		p.change.Wait()
	}
}

// send queues b for delivery after the delay of the link. The caller must hold p.mu.
func (p *pipe) send(b []byte) {
	at := time.Now().Add(p.net.delay(p.from, p.to))
	if p.readClosed { // The sender gets a reset once the segment has reached the closed end.
		runAfter(time.Until(at), p.resetIfReachable)
		return
	}
	if n := len(p.segments); n > 0 && at.Before(p.segments[n-1].at) {
		at = p.segments[n-1].at
	}
	p.segments = append(p.segments, segment{append([]byte(nil), b...), at})
	p.size += len(b)
	runAfter(time.Until(at), p.wake)
}

// runAfter calls f in a new goroutine after d. It needs no timer if d is not positive. In a synctest
// bubble, Go 1.26 runs such a timer on the calling thread with state of the race detector that the
// whole bubble shares, so two of them at once can crash a test that runs with -race.
func runAfter(d time.Duration, f func()) {
	if d <= 0 {
		go f()
		return
	}
	time.AfterFunc(d, f)
}

// resetIfReachable resets the connection, unless the link is cut in either direction.
func (p *pipe) resetIfReachable() {
	if !p.net.isCut(p.from, p.to) && !p.net.isCut(p.to, p.from) {
		p.fail(syscall.ECONNRESET)
		p.reverse.fail(syscall.ECONNRESET)
	}
}

// closeRead closes the receiving end and discards unread data.
func (p *pipe) closeRead() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.readClosed, p.segments, p.size = true, nil, 0
	p.change.Broadcast()
}

// closeWrite closes the sending end.
func (p *pipe) closeWrite() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.writeClosed = true
	p.change.Broadcast()
}

// fail makes all reads and writes fail with err, and discards unread data.
func (p *pipe) fail(err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.err == nil {
		p.err = err
	}
	p.segments = nil
	p.change.Broadcast()
}

// A conn is one end of a connection.
type conn struct {
	in, out       *pipe
	local, remote address
	once          sync.Once
}

type address string

func (address) Network() string  { return "tcp" }
func (a address) String() string { return string(a) }

func (c *conn) Read(b []byte) (int, error)  { return c.in.read(b) }
func (c *conn) Write(b []byte) (int, error) { return c.out.write(b) }

// Close implements net.Conn. Data that has already been written is still delivered, and later
// writes of the peer cause a reset.
func (c *conn) Close() error {
	c.once.Do(func() {
		c.out.closeWrite()
		c.in.closeRead()
		c.in.net.removeConn(c)
	})
	return nil
}

// reset aborts both directions of the connection with ECONNRESET.
func (c *conn) reset() {
	c.in.fail(syscall.ECONNRESET)
	c.out.fail(syscall.ECONNRESET)
	c.in.net.removeConn(c)
}

func (c *conn) LocalAddr() net.Addr  { return c.local }
func (c *conn) RemoteAddr() net.Addr { return c.remote }

func (c *conn) SetDeadline(t time.Time) error {
	c.in.setDeadline(&c.in.readDeadline, t)
	c.out.setDeadline(&c.out.writeDeadline, t)
	return nil
}

func (c *conn) SetReadDeadline(t time.Time) error {
	c.in.setDeadline(&c.in.readDeadline, t)
	return nil
}

func (c *conn) SetWriteDeadline(t time.Time) error {
	c.out.setDeadline(&c.out.writeDeadline, t)
	return nil
}
