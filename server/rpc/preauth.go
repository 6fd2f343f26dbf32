package rpc

import (
	"context"
	"runtime"

	"github.com/tkcoord/tkcoord/access"
	"github.com/tkcoord/tkcoord/internal/handshake"
	"github.com/tkcoord/tkcoord/internal/preauth"
	"github.com/tkcoord/tkcoord/server/admission"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/tap"
)

// The listeners for gRPC, Envoy and the HTTP API share one preauth.Guard. A connection leaves it as soon as its client
// has shown a certificate or a token with a role, or has begun to speak to a listener that needs none. The bounds of
// Limits and the gate then take over. Any other client, such as a health probe, stays under the guard.

// newGuard returns the guard of a server. Its connections take at most a quarter of the processors, or half of one.
func newGuard(recorder *handshake.Recorder) *preauth.Guard {
	return preauth.NewGuard(preauth.ClientSlots, max(1, runtime.GOMAXPROCS(0)/2), recorder)
}

// isTrusted reports whether the connection of c may leave the guard. c is identified as far as the client has made
// that possible.
func (s *Server) isTrusted(c *Caller) bool {
	return c.Role != access.None || s.ServesAnonymous() || s.cfg.Lenient && c.Via == ByCertificate
}

// beginRequest tells the guard about a request whose headers are in ctx, and releases the connection if they identify
// a caller. It returns nil if the connection has left the guard, and otherwise the result of preauth.Conn.BeginRequest.
func (s *Server) beginRequest(ctx context.Context, compressed metadata.MD) (end func()) {
	guarded := authInfoOf(ctx).guarded
	if guarded == nil || guarded.IsAuthenticated() {
		return nil
	}
	if c, forwardedByNode, _ := s.identify(ctx); forwardedByNode || s.isTrusted(c) {
		guarded.Authenticate()
		return nil
	}
	const fieldOverhead = 32 // in bytes, as RFC 7541 counts it
	size := 0
	for name, values := range compressed {
		for _, value := range values {
			size += len(name) + len(value) + fieldOverhead
		}
	}
	return guarded.BeginRequest(size)
}

// Tap returns the tap handle for a gRPC server that has the credentials of s. It reports each call to the guard, and
// refuses the calls of a caller that is being shed, as soon as their headers have arrived.
func (s *Server) Tap(classify admission.Classifier) tap.ServerInHandle {
	screen := s.gate.Tap(classify, s.GateName)
	return func(ctx context.Context, info *tap.Info) (context.Context, error) {
		end := s.beginRequest(ctx, info.Header)
		ctx, err := screen(ctx, info)
		if end != nil && err != nil {
			end() // gRPC never cancels the context of a refused call.
		} else if end != nil {
			context.AfterFunc(ctx, end)
		}
		return ctx, err
	}
}

// waitToServe delays a request or a message on a connection that is under the guard. The error is a status error.
func (k peerAuthInfo) waitToServe(ctx context.Context) error {
	if k.guarded == nil || k.guarded.WaitToServe(ctx) == nil {
		return nil
	}
	return admission.Status(admission.ErrOverloaded)
}

// authorizeInTurn is like authorize for a gRPC call that has just arrived.
func (s *Server) authorizeInTurn(ctx context.Context, method string) (_ context.Context, confined bool, _ error) {
	if err := authInfoOf(ctx).waitToServe(ctx); err != nil {
		return nil, false, err
	}
	return s.authorize(ctx, method)
}
