package api

import (
	"context"
	"strings"

	"github.com/tkcoord/tkcoord/access"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/policy"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// enter finds out who makes a call, and returns a context that says it, or the status that
// refuses the call. req is nil for streams.
func (s *Server) enter(ctx context.Context, method string, req any) (context.Context, error) {
	c, vouched, why := s.identify(ctx)
	if !s.open() && !(vouched && s.cfg.Lenient) { // NB: the node that took the call has counted it
		about, _ := req.(policied)
		if err := s.judge(c, why, method, about); err != nil {
			s.audit.denied(withCaller(ctx, c), method, status.Convert(err).Message())
			return nil, err
		}
	}
	return withCaller(ctx, c), s.contract(ctx, c, method)
}

// judge returns nil if the role of a caller allows a call, else the status that says what it
// takes. A node that is lenient refuses only what is for nodes and regions.
func (s *Server) judge(c *Caller, why error, method string, about policied) error {
	reason := forbids(c, method, about)
	if reason == "" {
		return nil
	}
	if c.Role == access.None && why != nil {
		reason += ": " + why.Error()
	}
	lenient := s.cfg.Lenient && len(permissions[method]) > 0 && permissions[method][0] != access.Node && permissions[method][0] != access.Region
	s.refusals.note(c, method, reason, !lenient)
	if lenient {
		return nil
	}
	code := codes.PermissionDenied
	if c.Via == "" {
		code = codes.Unauthenticated
	}
	return detailed(code, reason, &errdetails.ErrorInfo{Reason: ReasonForbidden, Domain: Domain})
}

// contract judges by the rules that the public contract has for Fleet and Monitor: their callers
// show a secret or, if none is set, are on this machine. A role is as good as the latter.
func (s *Server) contract(ctx context.Context, c *Caller, method string) error {
	var gate *secretGate
	switch service, _, _ := strings.Cut(strings.TrimPrefix(method, "/"), "/"); service {
	case throttlekitv1.Fleet_ServiceDesc.ServiceName:
		if s.withoutFleet() {
			return errNoFleet
		}
		gate = &s.fleet
	case throttlekitv1.Monitor_ServiceDesc.ServiceName:
		gate = &s.monitor
	default:
		return nil
	}
	if c.Role != access.None && len(gate.secrets()) == 0 {
		return nil
	}
	return gate.permit(ctx)
}

func (s *Server) guard(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	ctx, err := s.enter(ctx, info.FullMethod, req)
	if err != nil {
		return nil, err
	}
	return next(ctx, req)
}

func (s *Server) guardStream(srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	ctx, err := s.enter(stream.Context(), info.FullMethod, nil)
	if err != nil {
		return err
	}
	return next(srv, calledStream{stream, ctx})
}

// A calledStream is a stream whose context says who calls.
type calledStream struct {
	grpc.ServerStream
	ctx context.Context
}

// Context implements grpc.ServerStream.
func (s calledStream) Context() context.Context { return s.ctx }

// permitRelayed returns nil if this node answers a call that another node passes on for who, nil
// for itself. It judges as if it had taken the call: else one node that only warns would be a
// way around all others.
//
// At an open node everybody can claim to be a node. So callers of Fleet must have shown the
// secret that this node has for Fleet or, if there is none, the stream must come from this
// machine.
func (s *Server) permitRelayed(ctx context.Context, who *Caller, c *call) error {
	switch {
	case !s.open():
		if who == nil || s.cfg.Lenient {
			return nil
		}
		about, _ := c.req.(policied)
		return s.judge(who, nil, c.rpc, about)
	case c.needs != policy.Reserve:
		return nil
	case len(s.fleet.secrets()) > 0:
		return s.fleet.judge(c.shown)
	}
	return s.fleet.permit(ctx)
}

// permitObserver returns nil if the caller may see what this node recorded: at an open node
// whoever may use Monitor.
func (s *Server) permitObserver(ctx context.Context) error {
	if s.open() {
		return s.monitor.permit(ctx)
	}
	if c := CallerOf(ctx); c.Role != access.Node {
		return status.Error(codes.PermissionDenied, "only nodes of this cluster may call this service")
	}
	return nil
}
