package guard

import (
	"context"
	"fmt"

	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/tap"

	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/preauth"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
)

// The listeners for gRPC, Envoy and the HTTP API share one preauth.Limiter, Guard.strangers. A connection leaves it as soon as its client
// has shown a certificate or a token with a role, or has begun to speak to a listener that needs none. The bounds of
// Limits and the gate then take over. Any other client, such as a health probe, remains a stranger.

// isStranger reports whether the connection is still under Guard.strangers.
func (c *connInfo) isStranger() bool { return c.limited != nil && !c.limited.IsAuthenticated() }

// isTrusted reports whether the connection of c may leave Guard.strangers. c is identified as far as the client has made
// that possible.
func (g *Guard) isTrusted(c *incoming.Caller) bool {
	return c.Role != access.None || g.ServesAnonymous() || g.isLenientWith(c)
}

// authenticate releases the connection of a call if the call identifies a caller. It returns the
// connection if that is still that of a stranger, and otherwise nil.
func (g *Guard) authenticate(a *arrival) (stranger *preauth.Conn) {
	if !a.conn.isStranger() {
		return nil
	}
	if c, forwardedByNode, _ := g.identify(a); forwardedByNode || g.isTrusted(c) {
		a.conn.limited.Authenticate()
		return nil
	}
	return a.conn.limited
}

// maxStrangerHeaders bounds the decompressed headers of a stranger's gRPC call, in bytes, so that they fit into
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

// Tap returns the tap handle for a gRPC server that has the credentials of g. As soon as the headers of a call have
// arrived, it releases the connection of a caller from Guard.strangers, asks the client of an unready node to reconnect, and
// refuses the call if its caller is being shed.
func (g *Guard) Tap(classify admission.Classifier) tap.ServerInHandle {
	screen := g.gate.Tap(classify, g.GateName)
	return func(ctx context.Context, info *tap.Info) (context.Context, error) {
		conn, _ := grpcConn(ctx)
		if conn.isStranger() {
			if stranger := g.authenticate(grpcArrival(ctx)); stranger != nil && headerSize(info.Header) > maxStrangerHeaders {
				stranger.Abort(errLargeHeaders) // NB: Refusing only the call would leak its timer; see admission.Gate.Tap.
			}
		}
		g.reconnectIfUnready(&conn, info.FullMethodName)
		return screen(ctx, info)
	}
}
