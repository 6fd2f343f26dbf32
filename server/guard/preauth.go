package guard

import (
	"context"
	"fmt"

	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/tap"

	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/internal/methods"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
)

// The listeners for gRPC, Envoy and the HTTP API share one preauth.Limiter, Guard.strangers. A connection leaves it as soon as its client
// has shown a certificate or a token with a role, or has sent a request to a listener that needs none, if the client has room in
// Limits.Connections. The bounds of Limits and the gate then take over. Any other client, such as a health probe, remains a stranger.
// The limiter alone bounds a stranger, who therefore takes nothing of those bounds.

// authenticate takes the connection of a call of method out of Guard.strangers if the call identifies a caller. It returns a
// *bound.Error if that caller has no room for the connection. method is "" if it is not known yet.
func (g *Guard) authenticate(a *arrival, method string) (refusal error) {
	account := a.conn.account
	if !account.isStranger() {
		return nil
	}
	c, _ := g.identifyClient(a)
	if isTrusted := c.Role != access.None || account.servesAnonymous || g.isLenientWith(c); !isTrusted {
		return nil
	}
	// Without authentication, only its calls show that a client is a node or an operator.
	isAdministrative := a.isForwarded || (methods.Roles(method) != nil && !methods.Allows(method, access.Edge))
	if err := account.charge(c, isAdministrative && g.IsAuthDisabled()); err != nil {
		return err
	}
	g.watchCredentials(a)
	return nil
}

// checkRefusal returns the status error for a call of method whose connection authenticate has refused, and otherwise nil. Strangers
// may call the public methods, and so may a caller without room.
func (g *Guard) checkRefusal(refusal error, method string) error {
	if refusal == nil || methods.IsPublic(method) {
		return nil
	}
	g.bounds.Report(refusal)
	return rpcerr.Exhausted(refusal)
}

// refusalKey is the context key under which Tap passes the result of authenticate on to the handler of a gRPC call.
type refusalKey struct{}

func refusalOf(ctx context.Context) error {
	refusal, _ := ctx.Value(refusalKey{}).(error)
	return refusal
}

// isOfStranger reports whether the gRPC call in ctx has arrived on a connection that is still under Guard.strangers.
func isOfStranger(ctx context.Context) bool {
	conn, _ := grpcConn(ctx)
	return conn.account.isStranger()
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
		if conn.account.isStranger() {
			if refusal := g.authenticate(grpcArrival(ctx), info.FullMethodName); refusal != nil {
				ctx = context.WithValue(ctx, refusalKey{}, refusal)
				conn.reconnectIfStillRefused()
			}
			if headerSize(info.Header) > maxStrangerHeaders {
				conn.account.limited.Abort(errLargeHeaders) // This does nothing if the connection has just authenticated.
			}
		}
		g.reconnectIfUnready(&conn, info.FullMethodName)
		return screen(ctx, info)
	}
}
