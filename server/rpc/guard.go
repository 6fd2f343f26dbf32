package rpc

import (
	"context"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/access"
	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/wire"
	"github.com/tkcoord/tkcoord/policy"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// authorize identifies the caller and checks that its role allows the method. It needs only the
// request's headers. It returns a context that carries the caller, or the status that refuses the
// call. If confined is true, the caller may use only some policies, and the policies that the
// request names must still be checked with judge.
func (s *Server) authorize(ctx context.Context, method string) (_ context.Context, confined bool, _ error) {
	if err := connectionOf(ctx).check(); err != nil {
		return nil, false, err
	}
	c, forwardedByNode, why := s.identify(ctx)
	if !s.authDisabled() && !(forwardedByNode && s.cfg.Lenient) { // NB: the node that took the call has counted it
		if err := s.checkPermission(c, why, method, nil); err != nil {
			s.audit.recordDenied(withCaller(ctx, c), method, status.Convert(err).Message())
			return nil, false, err
		}
		// A lenient node also gets here if the role is wrong. judge has counted that call, and must not see it again.
		confined = len(c.Policies) > 0 && slices.Contains(permissions[method], c.Role)
	}
	return withCaller(ctx, c), confined, s.checkServiceSecret(ctx, c, method)
}

// checkPermission returns nil if the role of a caller allows a call, else the status that says what it
// takes. A node that is lenient refuses only what is for nodes and regions.
func (s *Server) checkPermission(c *Caller, why error, method string, about policyRequest) error {
	denial := denialReason(c, method, about)
	if denial == "" {
		return nil
	}
	if c.Role == access.None && why != nil {
		denial += ": " + why.Error()
	}
	lenient := s.cfg.Lenient && len(permissions[method]) > 0 && permissions[method][0] != access.Node &&
		permissions[method][0] != access.Region
	s.refusals.record(c, method, denial, !lenient)
	if lenient {
		return nil
	}
	code := codes.PermissionDenied
	if c.Via == "" {
		code = codes.Unauthenticated
	}
	return wire.Error(code, denial, reason.Forbidden, nil)
}

// checkServiceSecret judges by the rules that the public contract has for Fleet and Monitor: their callers
// show a secret or, if none is set, are on this machine. A role is as good as the latter.
func (s *Server) checkServiceSecret(ctx context.Context, c *Caller, method string) error {
	var gate *secretGate
	switch service, _, _ := strings.Cut(strings.TrimPrefix(method, "/"), "/"); service {
	case throttlekitv1.Fleet_ServiceDesc.ServiceName:
		if s.fleetDisabled() {
			return errNoFleet
		}
		gate = &s.fleetGate
	case throttlekitv1.Monitor_ServiceDesc.ServiceName:
		gate = &s.monitorGate
	default:
		return nil
	}
	if c.Role != access.None && len(gate.secrets()) == 0 {
		return nil
	}
	return gate.authorize(ctx)
}

// authorizeRelayed returns nil if this node answers a call that another node passes on for who, nil
// for itself. It judges as if it had taken the call: else one node that only warns would be a
// way around all others.
//
// At an open node everybody can claim to be a node. So callers of Fleet must have shown the
// secret that this node has for Fleet or, if there is none, the stream must come from this
// machine.
func (s *Server) authorizeRelayed(ctx context.Context, who *Caller, c *call) error {
	switch {
	case !s.authDisabled():
		if who == nil || s.cfg.Lenient {
			return nil
		}
		about, _ := c.req.(policyRequest)
		return s.checkPermission(who, nil, c.fullMethod, about)
	case c.needs != policy.Reserve:
		return nil
	case len(s.fleetGate.secrets()) > 0:
		return s.fleetGate.checkDigest(c.secretDigest)
	}
	return s.fleetGate.authorize(ctx)
}

// authorizeObserver returns nil if the caller may see what this node recorded: at an open node
// whoever may use Monitor.
func (s *Server) authorizeObserver(ctx context.Context) error {
	if s.authDisabled() {
		return s.monitorGate.authorize(ctx)
	}
	if c := CallerOf(ctx); c.Role != access.Node {
		return status.Error(codes.PermissionDenied, "only nodes of this cluster may call this service")
	}
	return nil
}
