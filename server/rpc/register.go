package rpc

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/internal/access"
	"github.com/tkcoord/tkcoord/internal/rpclimit"
	"github.com/tkcoord/tkcoord/internal/wire"
	"github.com/tkcoord/tkcoord/server/admission"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// These constants limit the memory that one decoded request may take, in bytes.
const (
	// maxDecoded is enough for an exchange with the maximum number of lease requests, concurrency
	// reports and traffic reports (about 1.1 MiB) whose strings fill MaxMessage.
	maxDecoded = 4 << 20
	// The next three are for requests that carry policies, which applications may not send. Such a
	// request may take policyExpansion times its encoded size, within the two bounds.
	minDecodedPolicies, maxDecodedPolicies = 32 << 20, 256 << 20
	policyExpansion                        = 16
)

// decodeLimit returns the limit for the requests of a method. serverStream is true if the method
// answers one request with a stream.
func decodeLimit(method string, serverStream bool) rpclimit.Limit {
	switch {
	case strings.HasPrefix(method, "/grpc."): // Health and reflection take only names.
		return rpclimit.Small
	case serverStream: // A stream keeps its request in memory for as long as it is open.
		return rpclimit.Small
	case wire.CarriesPolicies(method):
		return func(encoded int) int {
			return min(max(minDecodedPolicies, policyExpansion*encoded), maxDecodedPolicies)
		}
	}
	return rpclimit.Fixed(maxDecoded)
}

// isPublic reports whether a caller without a role may call the method.
func isPublic(method string) bool { return slices.Contains(permissions[method], access.None) }

// A guardedServer is a gRPC server that authorizes each call before it reads the request, and
// bounds the decoded size of the request. It wraps the handlers of each registered service, because
// gRPC runs unary interceptors only after it has decoded the request.
type guardedServer struct {
	*grpc.Server
	owner *Server
	// gated has the priority of each registered method whose calls pass the gate on arrival.
	gated map[string]admission.Priority
}

// RegisterService implements grpc.ServiceRegistrar.
func (g guardedServer) RegisterService(desc *grpc.ServiceDesc, impl any) {
	guarded := *desc
	guarded.Methods, guarded.Streams = slices.Clone(desc.Methods), slices.Clone(desc.Streams)
	for i, m := range desc.Methods {
		method := "/" + desc.ServiceName + "/" + m.MethodName
		serve := g.owner.admitUnary(method, impl, m.Handler)
		g.owner.unary[method], guarded.Methods[i].Handler = serve, g.owner.guardUnary(method, serve)
		if isGatedOnArrival(method) {
			g.gated[method] = priorityOf(method)
		}
	}
	for i, m := range desc.Streams {
		method := "/" + desc.ServiceName + "/" + m.StreamName
		limit := decodeLimit(method, !m.ClientStreams)
		guarded.Streams[i].Handler = func(srv any, stream grpc.ServerStream) error {
			return g.owner.GuardStream(boundedStream{stream, limit}, method, func(stream grpc.ServerStream) error {
				return m.Handler(srv, stream)
			})
		}
	}
	g.Server.RegisterService(&guarded, impl)
}

// A unaryHandler serves a call that Server.authorize has accepted, with the context and the value of
// confined that authorize returned. decode reads the request; see rpclimit.Receive.
type unaryHandler func(ctx context.Context, confined bool, decode func(any) error) (any, error)

// guardUnary returns a handler that checks the caller's role and then calls serve. It reports each call to
// Config.Observe.
func (s *Server) guardUnary(method string, serve unaryHandler) grpc.MethodHandler {
	return func(_ any, ctx context.Context, decode func(any) error, _ grpc.UnaryServerInterceptor) (res any, err error) {
		start := time.Now()
		defer func() { s.observeCall(method, status.Code(err), time.Since(start)) }()
		ctx, confined, err := s.authorize(ctx, method)
		if err != nil {
			return nil, err
		}
		return serve(ctx, confined, decode)
	}
}

// admitUnary returns a handler that waits for admission, decodes the request, checks the policies that the
// request names, and then calls the method next of the service impl.
func (s *Server) admitUnary(method string, impl any, next grpc.MethodHandler) unaryHandler {
	limit, gated, priority := decodeLimit(method, false), isGatedOnArrival(method), priorityOf(method)
	authorizesItself := isChargeMethod(method)
	return func(ctx context.Context, confined bool, decode func(any) error) (any, error) {
		var admitter rpclimit.Admitter
		if gated {
			call := s.gate.NewCall(ctx, callerIn(ctx).gateName(), priority)
			defer call.Finish()
			if err := call.AwaitRequest(); err != nil {
				return nil, err
			}
			ctx, admitter = call, call
		}
		return next(impl, ctx, func(req any) error {
			if err := rpclimit.ReceiveAdmitted(decode, req, limit, admitter); err != nil || !confined || authorizesItself {
				return err
			}
			named, _ := req.(policyRequest)
			return s.checkPermission(callerIn(ctx), nil, method, named)
		}, nil)
	}
}

// observeCall reports a finished call to Config.Observe, if that is set.
func (s *Server) observeCall(method string, code codes.Code, took time.Duration) {
	if s.cfg.Observe != nil {
		s.cfg.Observe(method, code, took)
	}
}

// A boundedStream applies a limit to each message that it receives.
type boundedStream struct {
	grpc.ServerStream
	limit rpclimit.Limit
}

// RecvMsg implements grpc.ServerStream.
func (s boundedStream) RecvMsg(m any) error {
	return rpclimit.Receive(s.ServerStream.RecvMsg, m, s.limit)
}
