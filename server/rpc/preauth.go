package rpc

import (
	"context"
	"fmt"
	"runtime"

	"github.com/tkcoord/tkcoord/internal/access"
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
	return c.Role != access.None || s.ServesAnonymous() || s.isLenientWith(c)
}

// authenticate releases the connection of a request if the headers in ctx identify a caller. It returns the
// connection if that is still under the guard, and otherwise nil.
func (s *Server) authenticate(ctx context.Context) (stranger *preauth.Conn) {
	guarded := authInfoOf(ctx).guarded
	if guarded == nil || guarded.IsAuthenticated() {
		return nil
	}
	if c, forwardedByNode, _ := s.identify(ctx); forwardedByNode || s.isTrusted(c) {
		guarded.Authenticate()
		return nil
	}
	return guarded
}

// maxStrangerHeaders bounds the decompressed headers of a gRPC call under the guard, in bytes, so that they fit into
// the call's slot.
const maxStrangerHeaders = 8 << 10

var errLargeHeaders = fmt.Errorf("the peer has sent more than %d bytes of headers without authenticating", maxStrangerHeaders)

// headerSize returns the size of headers in bytes, as RFC 7541 counts it.
func headerSize(headers metadata.MD) (size int) {
	const fieldOverhead = 32
	for name, values := range headers {
		for _, value := range values {
			size += len(name) + len(value) + fieldOverhead
		}
	}
	return size
}

// Tap returns the tap handle for a gRPC server that has the credentials of s. As soon as the headers of a call have
// arrived, it releases the connection of a caller from the guard, asks the client of an unready node to reconnect, and
// refuses the call if its caller is being shed.
func (s *Server) Tap(classify admission.Classifier) tap.ServerInHandle {
	screen := s.gate.Tap(classify, s.GateName)
	return func(ctx context.Context, info *tap.Info) (context.Context, error) {
		if stranger := s.authenticate(ctx); stranger != nil && headerSize(info.Header) > maxStrangerHeaders {
			stranger.Abort(errLargeHeaders) // NB: Refusing only the call would leak its timer; see admission.Gate.Tap.
		}
		s.reconnectIfUnready(ctx, info.FullMethodName)
		return screen(ctx, info)
	}
}
