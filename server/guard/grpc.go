package guard

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/internal/security/handshake"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/internal/methods"
	"github.com/tkcoord/tkcoord/server/internal/rpclimit"
)

// A GRPCServer is a gRPC server that authorizes each call before it reads the request, admits it, and
// bounds the decoded size of the request. It wraps the handlers of each registered service, because
// gRPC runs unary interceptors only after it has decoded the request.
type GRPCServer struct {
	*grpc.Server
	guard *Guard
	// unary has the registered unary methods by their names.
	unary map[string]registeredMethod
}

// A registeredMethod is a unary method together with its service.
type registeredMethod struct {
	unaryMethod
	service any
	handler grpc.MethodHandler
}

// NewGRPCServer returns a server for the node's gRPC listener. The options must include rpclimit.ServerOptions, and must set
// neither credentials nor a tap handle.
func (g *Guard) NewGRPCServer(options ...grpc.ServerOption) *GRPCServer {
	s := &GRPCServer{guard: g, unary: make(map[string]registeredMethod)}
	s.Server = grpc.NewServer(append(options, grpc.Creds(g.Credentials(handshake.GRPC)), grpc.InTapHandle(g.Tap(s.classify)))...)
	return s
}

// Registrar returns the registrar for services of a server that has the credentials and the Tap of g, and rpclimit.ServerOptions.
func (g *Guard) Registrar(server *grpc.Server) grpc.ServiceRegistrar {
	return &GRPCServer{Server: server, guard: g, unary: make(map[string]registeredMethod)}
}

// classify implements admission.Classifier.
func (s *GRPCServer) classify(ctx context.Context, method string) (admission.Priority, bool) {
	m := s.unary[method]
	if m.isGated && m.priority == admission.High {
		// A request that another node has forwarded must not get that node's connection paced.
		_, forwardedByNode, _ := s.guard.identify(grpcArrival(ctx))
		return m.priority, !forwardedByNode
	}
	return m.priority, m.isGated
}

// RegisterService implements grpc.ServiceRegistrar.
func (s *GRPCServer) RegisterService(desc *grpc.ServiceDesc, service any) {
	guarded := *desc
	guarded.Methods, guarded.Streams = slices.Clone(desc.Methods), slices.Clone(desc.Streams)
	for i, m := range desc.Methods {
		method := registeredMethod{newUnaryMethod("/" + desc.ServiceName + "/" + m.MethodName), service, m.Handler}
		s.unary[method.name], guarded.Methods[i].Handler = method, s.guardUnary(&method)
	}
	for i, m := range desc.Streams {
		method := "/" + desc.ServiceName + "/" + m.StreamName
		limit := decodeLimit(method, !m.ClientStreams)
		guarded.Streams[i].Handler = func(service any, stream grpc.ServerStream) error {
			bounded, err := newBoundedStream(stream, limit, m.ClientStreams)
			if err != nil {
				return err
			}
			return s.guard.guardStream(bounded, method, func(stream grpc.ServerStream) error {
				return m.Handler(service, stream)
			})
		}
	}
	s.Server.RegisterService(&guarded, service)
}

// guardUnary returns the handler that authorizes and serves the calls of m, and reports each to Config.Observe.
func (s *GRPCServer) guardUnary(m *registeredMethod) grpc.MethodHandler {
	isPublic, forStrangers := methods.IsPublic(m.name), *m
	forStrangers.isGated = false
	return func(_ any, ctx context.Context, receive func(any) error, _ grpc.UnaryServerInterceptor) (res any, err error) {
		start := time.Now()
		defer func() { s.guard.ObserveCall(m.name, status.Code(err), time.Since(start)) }()
		ctx, confined, err := s.guard.authorize(ctx, grpcArrival(ctx), m.name)
		if err != nil {
			return nil, err
		}
		if isPublic && isOfStranger(ctx) {
			return s.serveUnary(ctx, &forStrangers, confined, receive)
		}
		res, err = s.serveUnary(ctx, m, confined, receive)
		if err != nil {
			s.guard.NoteError(ctx, m.name, err)
			return nil, err
		}
		return s.guard.CountResponse(ctx, res), nil
	}
}

func (s *GRPCServer) serveUnary(ctx context.Context, m *registeredMethod, confined bool, receive func(any) error) (res any, err error) {
	err = s.guard.admitUnary(ctx, &m.unaryMethod, confined, receive, func(ctx context.Context, decode func(any) error) error {
		res, err = m.handler(m.service, ctx, decode, nil)
		return err
	})
	return res, err
}

// AuthorizeUpload authorizes a call of a registered unary method whose request arrives in chunks, on the stream of ctx. It returns
// the context of that call, and the function that serves the call once its encoded request is complete. Both errors are status errors.
func (s *GRPCServer) AuthorizeUpload(ctx context.Context, method string) (_ context.Context, serve func([]byte) (any, error), _ error) {
	ctx, confined, err := s.guard.authorize(ctx, grpcArrival(ctx), method)
	if err != nil {
		return nil, nil, err
	}
	m := s.unary[method]
	return ctx, func(encoded []byte) (any, error) { return s.serveUnary(ctx, &m, confined, rpclimit.Encoded(encoded)) }, nil
}
