package handshake

import (
	"bytes"
	"errors"
	"net"
	"sync/atomic"
)

// A Conn is an accepted connection that remembers how the peer began. It tells a failed handshake
// from a TCP health probe, which sends nothing.
type Conn struct {
	net.Conn
	recorder *Recorder
	listener Listener
	// check returns the cause if the peer's first bytes are wrong for the listener. It may be nil.
	check func(first []byte) (cause Cause, wrong bool)

	received, beganTLS atomic.Bool
}

// Watch wraps a connection before its handshake. Call Conn.Fail if the handshake fails.
func (r *Recorder) Watch(l Listener, raw net.Conn) *Conn {
	return &Conn{Conn: raw, recorder: r, listener: l}
}

// ExpectHTTP wraps a connection that has no TLS, or whose TLS handshake is complete. It records a
// failure if the peer does not begin with the version of HTTP that the listener serves.
func (r *Recorder) ExpectHTTP(l Listener, conn net.Conn) net.Conn {
	c := r.Watch(l, conn)
	c.check = func(first []byte) (Cause, bool) {
		const http2Preface = "PRI * HTTP/2.0"
		if c.beganTLS.Load() {
			return UnexpectedTLS, true
		}
		if l == GRPC || l == Envoy {
			return WrongProtocol, !bytes.HasPrefix(first, []byte(http2Preface[:min(len(first), len(http2Preface))]))
		}
		return WrongProtocol, bytes.HasPrefix(first, []byte(http2Preface))
	}
	return c
}

// tlsHandshakeRecord is the first byte that a TLS client sends.
const tlsHandshakeRecord = 0x16

// Read implements net.Conn.
func (c *Conn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if n == 0 || c.received.Load() {
		return n, err
	}
	c.received.Store(true)
	c.beganTLS.Store(p[0] == tlsHandshakeRecord)
	if c.check != nil {
		if cause, wrong := c.check(p[:n]); wrong {
			c.FailWith(cause, nil)
		}
	}
	return n, err
}

// BeganTLS reports whether the peer's first byte was that of a TLS handshake.
func (c *Conn) BeganTLS() bool { return c.beganTLS.Load() }

// Fail records that the TLS handshake failed with err. It records nothing if the peer has sent
// nothing, or if this node has closed the connection.
func (c *Conn) Fail(err error) {
	if !c.received.Load() || errors.Is(err, net.ErrClosed) {
		return
	}
	cause, cert := causeOf(err)
	if !c.BeganTLS() && cause == RejectedByPeer {
		cause = WrongProtocol
	}
	c.recorder.Record(Failure{
		Listener: c.listener, Cause: cause, Address: c.RemoteAddr().String(), Name: nameOf(cert), Detail: err.Error(),
	})
}

// FailWith records a failure whose cause the caller knows. err adds details, and may be nil.
func (c *Conn) FailWith(cause Cause, err error) {
	f := Failure{Listener: c.listener, Cause: cause, Address: c.RemoteAddr().String()}
	if err != nil {
		f.Detail = err.Error()
	}
	c.recorder.Record(f)
}
