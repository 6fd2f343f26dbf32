package rpc

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/access"
	"github.com/tkcoord/tkcoord/internal/handshake"
	"github.com/tkcoord/tkcoord/internal/pki"
	"github.com/tkcoord/tkcoord/internal/rpclimit"
	"github.com/tkcoord/tkcoord/internal/wire"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/decide"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

// This file has the parts of Server that the HTTP API uses; see package httpapi.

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
	// peer is set by the handshake.
	peer peer.Peer
	// draining is true once the client should reconnect.
	draining atomic.Bool
}

// NewHTTPConn wraps a connection that the listener of the HTTP API has accepted.
func (s *Server) NewHTTPConn(raw net.Conn) *HTTPConn {
	guarded := s.guard.Admit(handshake.API, raw)
	paced := s.gate.NewConn(guarded)
	c := &HTTPConn{Conn: paced}
	paced.Drain = func() { c.draining.Store(true) }
	c.handshake = sync.OnceValues(func() (net.Conn, error) {
		conn, info, err := s.handshake(handshake.API, guarded, paced, s.secureHTTP,
			func(conn net.Conn, _ *admission.Conn, _ *Caller) net.Conn { return conn })
		c.peer = peer.Peer{Addr: paced.RemoteAddr(), LocalAddr: paced.LocalAddr(), AuthInfo: info}
		return conn, err
	})
	return c
}

// secureHTTP performs the TLS handshake of an HTTPConn, if the node uses TLS. gRPC's credentials cannot do
// that, because they insist on HTTP/2.
func (s *Server) secureHTTP(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	if s.cfg.TLS == nil {
		return insecure.NewCredentials().ServerHandshake(raw)
	}
	if err := raw.SetWriteDeadline(time.Now().Add(httpWriteTimeout)); err != nil {
		return nil, nil, err
	}
	conn := tls.Server(raw, s.cfg.TLS.ServerConfigWith(pki.ListenerOptions{IsCertificateOptional: s.hasUserTokens}))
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
// client's certificate is about to expire. The handshake must be complete.
func (c *HTTPConn) Draining() bool {
	info, _ := c.peer.AuthInfo.(peerAuthInfo)
	return c.draining.Load() || info.refusal != nil
}

// ServesAnonymous reports whether the server serves clients that have neither a certificate nor a token.
func (s *Server) ServesAnonymous() bool {
	return s.cfg.TLS == nil && (s.cfg.Callers == nil || s.cfg.Lenient)
}

// TraitsOf describes the named policy. It returns nil if there is none. The caller must not modify the result.
func (s *Server) TraitsOf(policy string) *tkcoordv1.PolicyTraits { return s.catalog.findTraits(policy) }

// NodeState tells a client whether to send its requests to this node. From best to worst, it is "leader", "follower",
// "draining" or "unavailable". A draining node asks for no traffic, but still has requests decided. NodeState is cheap
// enough to be called for each request.
func (s *Server) NodeState() string {
	if !s.route.knowsLeader() {
		return "unavailable"
	}
	report := s.route.recentHealth()
	if !report.IsReady() && !report.IsDeciding() { // An old report would keep clients waiting after a restart or an election.
		report = s.route.deriveServiceHealth()
	}
	switch {
	case !report.IsReady() && !report.IsDeciding():
		return "unavailable"
	case s.node.IsStopping(), !report.IsReady():
		return "draining"
	case s.node.IsLeading():
		return "leader"
	}
	return "follower"
}

// HTTPHeaders are the only headers of an HTTP request that reach the handlers. Each may be empty.
type HTTPHeaders struct {
	Authorization string
	// IdempotencyKeys has one element for each header Idempotency-Key.
	IdempotencyKeys []string
	Traceparent     string
}

// newContext returns a child of ctx that looks like that of a gRPC call on c with the headers h.
func (c *HTTPConn) newContext(ctx context.Context, h HTTPHeaders) context.Context {
	md := metadata.MD{}
	if h.Authorization != "" {
		md["authorization"] = []string{h.Authorization}
	}
	if len(h.IdempotencyKeys) > 0 {
		md[reason.IdempotencyHeader] = h.IdempotencyKeys
	}
	return metadata.NewIncomingContext(peer.NewContext(ctx, &c.peer), md)
}

// AcceptHTTP must precede all work for a request on conn, whatever its path. It delays the request of a client
// without a role. The error is a status error. Call end when the request has ended, also after an error.
func (s *Server) AcceptHTTP(ctx context.Context, conn *HTTPConn, authorization string) (end func(), err error) {
	guarded := conn.peer.AuthInfo.(peerAuthInfo).guarded
	if guarded.IsAuthenticated() || s.authenticate(conn.newContext(ctx, HTTPHeaders{Authorization: authorization})) == nil {
		return func() {}, nil
	}
	end = guarded.BeginRequest()
	if guarded.WaitToServe() != nil {
		return end, admission.Status(admission.ErrOverloaded)
	}
	return end, nil
}

// LacksRole reports whether the client has a certificate that gives it no role, and so may call nothing but the
// public methods. AcceptHTTP must have been called.
func (c *HTTPConn) LacksRole() bool {
	info, _ := c.peer.AuthInfo.(peerAuthInfo)
	return info.caller.Via == ByCertificate && !info.guarded.IsAuthenticated()
}

// An HTTPRequest is a request to the HTTP API whose caller has been authorized. It must not be used
// concurrently.
type HTTPRequest struct {
	server *Server
	// ctx, method and confined are the argument and the results of Server.authorize.
	ctx      context.Context
	method   string
	confined bool

	traceparent string
	// reserved is the number of bytes that Reserve has charged.
	reserved int
}

// BeginHTTP checks that the caller of a request on conn may call a unary gRPC method, and that the
// caller is not being shed. It needs only the request's headers. The error is a status error. If
// there is none, the caller must call End.
func (s *Server) BeginHTTP(ctx context.Context, conn *HTTPConn, h HTTPHeaders, method string) (*HTTPRequest, error) {
	start := time.Now()
	ctx = conn.newContext(ctx, h)
	s.authenticate(ctx) // The console may have found a token that AcceptHTTP has not seen.
	s.reconnectIfUnready(ctx, method)
	if err := s.gate.Screen(ctx, method, s.classify, s.GateName); err != nil {
		return nil, err
	}
	ctx, confined, err := s.authorize(ctx, method)
	if err != nil {
		s.observeCall(method, status.Code(err), time.Since(start))
		return nil, err
	}
	return &HTTPRequest{server: s, ctx: ctx, method: method, confined: confined, traceparent: h.Traceparent}, nil
}

// Context returns a child of the context that BeginHTTP was given. Call needs it or a child of it.
func (r *HTTPRequest) Context() context.Context { return r.ctx }

// Caller returns the caller of the request.
func (r *HTTPRequest) Caller() Caller { return CallerOf(r.ctx) }

// MissingRoles returns nil if the caller's role allows a method, and otherwise the roles that do. Unlike a
// refused Call, it leaves no audit record.
func (r *HTTPRequest) MissingRoles(method string) []access.Role {
	if r.server.authDisabled() || r.server.isLenientWith(callerIn(r.ctx)) || slices.Contains(permissions[method], r.Caller().Role) {
		return nil
	}
	return slices.Clone(permissions[method])
}

// Reserve charges memory for the request's body to the caller's part of Limits.RequestBytes, until End is
// called. The error is a status error.
func (r *HTTPRequest) Reserve(bytes int) error {
	if err := r.server.gate.IncompleteAccount(callerIn(r.ctx).gateName())(bytes); err != nil {
		return exhaustedStatus(err)
	}
	r.reserved += bytes
	return nil
}

// Compute runs work, which must not block, as a call of normal priority with a weight. If the caller is being shed,
// Compute returns a status error instead.
func (r *HTTPRequest) Compute(weight int, work func()) error {
	s := r.server
	classify := func(context.Context, string) (admission.Priority, bool) { return admission.Normal, true }
	if err := s.gate.Screen(r.ctx, "", classify, s.GateName); err != nil {
		return err
	}
	gated := s.gate.NewCall(r.ctx, callerIn(r.ctx).gateName(), admission.Normal)
	defer gated.Finish()
	if err := gated.AdmitWeight(weight, 0); err != nil {
		return err
	}
	// Work that never blocks would leave the gate before the next request arrives there, and the backlog would
	// form in the scheduler instead.
	runtime.Gosched()
	work()
	return nil
}

// End releases what Reserve has charged.
func (r *HTTPRequest) End() {
	if r.reserved > 0 {
		_ = r.server.gate.IncompleteAccount(callerIn(r.ctx).gateName())(-r.reserved) // Releasing cannot fail.
	}
}

// IdempotencyKey returns the request's idempotency key or "", for a method that does not read the key
// itself. The error is a status error.
func (r *HTTPRequest) IdempotencyKey() (string, error) {
	key, err := idempotencyKeyOf(r.ctx, "")
	return key, toStatus(err, "", r.server.cfg.Log)
}

// Call passes req to the handler of a unary gRPC method, with the admission control, the metrics and the
// span of a gRPC call. Every call but a first one of the method that BeginHTTP was given is authorized
// anew. The error is a status error.
func (r *HTTPRequest) Call(ctx context.Context, method string, req proto.Message) (res any, err error) {
	err = r.asCall(ctx, method, func(ctx context.Context, confined bool) error {
		encoded, err := proto.Marshal(req) // The gate weighs and bounds encoded requests.
		limit := MaxMessage
		if wire.CarriesPolicies(method) {
			limit = wire.MaxUploadBytes
		}
		switch {
		case err != nil:
			return errInvalidUTF8
		case len(encoded) > limit:
			return status.Errorf(codes.InvalidArgument, "the request is too large: encoded, it has more than %d bytes", limit)
		case r.server.unary[method] == nil:
			return status.Errorf(codes.Unimplemented, "this node does not serve %s", method)
		}
		res, err = r.server.unary[method](ctx, confined, rpclimit.Encoded(encoded))
		return err
	})
	return res, err
}

var errInvalidUTF8 = status.Error(codes.InvalidArgument, "a string in the request is not valid UTF-8")

// Charge is like Call for a method that charges or tests a cost, and takes the request in the form
// that the method's handler would give it. It shortens the long keys in req. If holds is true,
// Charge waits for the delay of a leaky bucket.
func (r *HTTPRequest) Charge(ctx context.Context, method string, req *decide.Request, holds bool) (res decide.Result, err error) {
	err = r.asCall(ctx, method, func(ctx context.Context, _ bool) error {
		bytes := 0
		for i := range req.Parts {
			p := &req.Parts[i]
			if !utf8.ValidString(p.Policy) || !utf8.ValidString(p.Key) || !utf8.ValidString(p.Requested.Plan) {
				return errInvalidUTF8
			}
			bytes += len(p.Policy) + len(p.Key) + len(p.Requested.Plan)
			p.ShortenKey()
		}
		gated := r.server.gate.NewCall(ctx, callerIn(ctx).gateName(), priorityOf(method))
		defer gated.Finish()
		if err := gated.AdmitWeight(admission.CallWeight+len(req.Parts)+bytes/admission.BytesPerWeight, bytes); err != nil {
			return err
		}
		res, err = r.server.charges.serve(gated, method, req, pacingOf(!holds))
		if res.Failure != nil {
			res.Failure = publicStatus(res.Failure, r.server.cfg.Log)
		}
		return err
	})
	return res, err
}

// asCall runs serve as an authorized call of a gRPC method, with the call's metrics and span. serve
// gets the results of Server.authorize.
func (r *HTTPRequest) asCall(ctx context.Context, method string, serve func(ctx context.Context, confined bool) error) (err error) {
	s, start := r.server, time.Now()
	ctx, span := s.traces.startHTTP(ctx, method, r.traceparent)
	defer func() {
		endItem(span, err)
		s.observeCall(method, status.Code(err), time.Since(start))
	}()
	confined := r.confined
	if method != r.method {
		ctx, confined, err = s.authorize(ctx, method)
	}
	r.method = ""
	if err != nil {
		return err
	}
	return serve(ctx, confined)
}
