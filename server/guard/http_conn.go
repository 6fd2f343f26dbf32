package guard

import (
	"crypto/tls"
	"errors"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/internal/security/handshake"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
)

// httpWriteTimeout is how long the client of an HTTPConn may take to accept the data of one write.
const httpWriteTimeout = 30 * time.Second

// plaintextResponse answers a client that uses http:// where the node has TLS.
const plaintextResponse = "HTTP/1.0 400 Bad Request\r\nContent-Type: application/problem+json\r\n\r\n" +
	`{"type":"about:blank","title":"Bad Request","status":400,` +
	`"detail":"this node needs https","reason":"INVALID"}` + "\n"

// An HTTPConn is a client's HTTP/1.1 connection. It is secured, identified, counted and paced like a
// connection of gRPC. The first Read performs the handshake, so that accepting a connection never blocks.
type HTTPConn struct {
	net.Conn // Conn is the connection below TLS.
	// handshake returns the connection above TLS. It blocks only in the first call.
	handshake func() (net.Conn, error)
	paced     *admission.Conn
	// info is set by the handshake.
	info connInfo
	// isAccepted is true once AcceptHTTP has been called. A connection has one request at a time.
	isAccepted bool
	// isRefused is true if the caller of the latest request had no room for the connection.
	isRefused bool
	// draining is true once the client should reconnect.
	draining atomic.Bool
}

// NewHTTPConn wraps a connection that the listener of the HTTP API has accepted.
func (g *Guard) NewHTTPConn(raw net.Conn) *HTTPConn {
	a := g.newAccount(handshake.API, raw, false)
	paced := g.gate.NewConn(a.limited)
	c := &HTTPConn{Conn: paced, paced: paced}
	paced.Drain = func() { c.draining.Store(true) }
	c.handshake = sync.OnceValues(func() (net.Conn, error) {
		conn, info, err := g.handshake(handshake.API, a, paced, g.secureHTTP,
			func(conn net.Conn, _ *admission.Conn) net.Conn { return conn })
		c.info = info
		return conn, err
	})
	return c
}

// secureHTTP performs the TLS handshake of an HTTPConn, if the node uses TLS. gRPC's credentials cannot do
// that, because they insist on HTTP/2.
func (g *Guard) secureHTTP(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	if g.cfg.TLS == nil {
		return insecure.NewCredentials().ServerHandshake(raw)
	}
	if err := raw.SetWriteDeadline(time.Now().Add(httpWriteTimeout)); err != nil {
		return nil, nil, err
	}
	conn := tls.Server(raw, g.cfg.TLS.ServerConfigWith(pki.ListenerOptions{IsCertificateOptional: g.hasUserTokens}))
	err := conn.Handshake()
	if plain, ok := errors.AsType[tls.RecordHeaderError](err); ok && plain.Conn != nil {
		_, _ = io.WriteString(raw, plaintextResponse) // The connection ends anyway.
	}
	if err != nil {
		return nil, nil, err
	}
	return conn, credentials.TLSInfo{State: conn.ConnectionState()}, nil
}

// Read implements net.Conn. The read deadline also applies to the handshake.
func (c *HTTPConn) Read(p []byte) (int, error) {
	conn, err := c.handshake()
	if err != nil {
		return 0, err
	}
	return conn.Read(p)
}

// Write implements net.Conn. Each write has its own deadline, so a response may begin after any wait.
func (c *HTTPConn) Write(p []byte) (int, error) {
	conn, err := c.handshake()
	if err == nil {
		err = conn.SetWriteDeadline(time.Now().Add(httpWriteTimeout))
	}
	if err != nil {
		return 0, err
	}
	return conn.Write(p)
}

// Close implements net.Conn. It sends no TLS alert, which could block. HTTP/1.1 marks the end of each
// response by itself.
func (c *HTTPConn) Close() error {
	err := c.Conn.Close() // This ends a handshake that is in progress.
	if conn, failed := c.handshake(); failed == nil {
		_ = conn.Close() // It only releases the connection's charge.
	}
	return err
}

// Draining reports whether the next response should close the connection, for example because the
// client's certificate is about to expire. AcceptHTTP must have been called.
func (c *HTTPConn) Draining() bool {
	// A refused connection is closed, so that the client's pool uses the connections that have been accepted.
	return c.draining.Load() || c.isRefused
}

// SetIdle must be called when the response to a request has been written, and the connection stays open.
func (c *HTTPConn) SetIdle() {
	_ = c.info.account.setBusy(false) // The next read fails if the connection is closed.
}

// AcceptHTTP must precede all work for a request on conn, whatever its path. It delays the request of a client
// without a role. The error is a status error. Call end when the request has ended, also after an error.
func (g *Guard) AcceptHTTP(conn *HTTPConn, authorization string) (end func(), err error) {
	if _, err := conn.handshake(); err != nil {
		return func() {}, status.Errorf(codes.Unavailable, "handshake: %v", err)
	}
	conn.isAccepted = true
	account := conn.info.account
	if err := account.setBusy(true); err != nil {
		return func() {}, status.Errorf(codes.Unavailable, "the connection was evicted: %v", err)
	}
	conn.isRefused = false
	if account.isStranger() {
		refusal := g.authenticate(&arrival{conn: conn.info, authorization: authorization}, "")
		conn.isRefused = refusal != nil
	}
	if !account.isStranger() {
		return func() {}, nil
	}
	end = account.limited.BeginRequest()
	if account.limited.WaitToServe() != nil {
		return end, admission.Status(admission.ErrOverloaded)
	}
	return end, nil
}

// LacksRole reports whether the client has a certificate that gives it no role, and so may call nothing but the
// public methods. AcceptHTTP must have been called.
func (c *HTTPConn) LacksRole() bool {
	return c.info.caller.Via == incoming.ByCertificate && c.info.account.isStranger() && !c.isRefused
}
