package rpc

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/access"
	"github.com/tkcoord/tkcoord/internal/policy"
	"github.com/tkcoord/tkcoord/internal/wire"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// authorize identifies the caller and checks that the caller's role allows the method. It needs
// only the request's headers. It returns a context that carries the caller, or the status error
// that refuses the request. If confined is true, the caller may use only some policies, and the
// policies that the request names must still be checked with checkPermission.
func (s *Server) authorize(ctx context.Context, method string) (_ context.Context, confined bool, _ error) {
	handshake := authInfoOf(ctx)
	if err := cmp.Or(handshake.refusal, handshake.conn.check()); err != nil {
		return nil, false, err
	}
	c, forwardedByNode, why := s.identify(ctx)
	// NB: A lenient node skips the check for a forwarded request, because the forwarding node has
	// already counted any violation.
	if !s.authDisabled() && !(forwardedByNode && s.cfg.Lenient) {
		if err := s.checkPermission(c, why, method, nil); err != nil {
			s.audit.recordDenied(withCaller(ctx, c), method, status.Convert(err).Message())
			return nil, false, err
		}
		confined = s.isConfined(c, method)
	}
	return withCaller(ctx, c), confined, s.checkServiceSecret(ctx, c, method)
}

// isConfined reports whether the policies in c's requests to a method must be checked. On a lenient
// node, a caller whose role forbids the method is not confined, so that a second checkPermission does
// not count the request again.
func (s *Server) isConfined(c *Caller, method string) bool {
	return !s.authDisabled() && len(c.Policies) > 0 && slices.Contains(permissions[method], c.Role)
}

// checkPermission returns nil if c may call method and, unless req is nil, use the policies that
// req names. Otherwise it records the refusal and returns a status error that names the missing
// permission. why, if not nil, explains why the caller has no role. A lenient node records all
// violations, but refuses only unknown methods and those that are reserved for nodes and regions.
func (s *Server) checkPermission(c *Caller, why error, method string, req policyRequest) error {
	if batch, ok := req.(*tkcoordv1.SetKeysRequest); ok {
		for _, name := range batch.Policies() {
			if err := s.checkPermission(c, why, method, namedPolicy(name)); err != nil {
				return err
			}
		}
		return nil
	}
	denial := denialReason(c, method, req)
	if denial == "" {
		return nil
	}
	if c.Role == access.None && why != nil {
		denial += ": " + why.Error()
	}
	return s.refuse(c, method, denial)
}

// refuse records that c may not make its call of method, for the reason denial, and returns the
// result of checkPermission.
func (s *Server) refuse(c *Caller, method, denial string) error {
	lenient := s.isLenientWith(c) && len(permissions[method]) > 0 && !permissions[method][0].IsOfNodes()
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

// isLenientWith reports whether the node lets c make calls that its role forbids. A node with TLS never does so for an
// anonymous caller, who has passed the handshake only in order to present a token.
func (s *Server) isLenientWith(c *Caller) bool {
	return s.cfg.Lenient && (c.Via != "" || s.cfg.TLS == nil)
}

// checkServiceSecret applies the ThrottleKit contract's access rules for the Fleet and Monitor
// services, and returns nil for other services. Admin.GetActivity counts as a method of Monitor. If
// the service has a secret, the caller must present it. Otherwise the caller must be on this
// machine or have a role. Fleet is refused to everyone while no policy has fleetLeases.
func (s *Server) checkServiceSecret(ctx context.Context, c *Caller, method string) error {
	var gate *secretGate
	switch service, _, _ := strings.Cut(strings.TrimPrefix(method, "/"), "/"); {
	case service == throttlekitv1.Fleet_ServiceDesc.ServiceName:
		if s.fleetDisabled() {
			return errNoFleet
		}
		gate = &s.fleetGate
	case service == throttlekitv1.Monitor_ServiceDesc.ServiceName, method == tkcoordv1.Admin_GetActivity_FullMethodName:
		gate = &s.monitorGate
	default:
		return nil
	}
	if c.Role != access.None && len(gate.secrets()) == 0 {
		return nil
	}
	err := gate.authorize(ctx)
	if err != nil {
		s.refusals.record(c, method, status.Convert(err).Message(), true)
	}
	return err
}

// authorizeRelayed returns nil if this node may execute a call that another node has relayed for
// the caller who, which is nil for that node's own calls. The call is authorized as if it had
// arrived here directly, because otherwise a single lenient node would bypass the checks of all
// other nodes.
//
// Without authentication, anyone can claim to be a node. In that case a Fleet call must carry this
// node's Fleet secret or, if no secret is set, the relay stream must come from this machine.
func (s *Server) authorizeRelayed(ctx context.Context, who *Caller, c *call) error {
	switch {
	case !s.authDisabled():
		if who == nil || s.cfg.Lenient {
			return nil
		}
		req, _ := c.req.(policyRequest)
		if err := s.checkPermission(who, nil, c.fullMethod, req); err != nil || c.charge == nil {
			return err
		}
		return s.authorizeCharge(who, c.fullMethod, c.charge)
	case c.needs != policy.FleetLease:
		return nil
	case len(s.fleetGate.secrets()) > 0:
		return s.fleetGate.checkDigest(c.secretDigest)
	}
	return s.fleetGate.authorize(ctx)
}

// authorizeObserver returns nil if the caller may use the Observe service. The caller must be a
// node or, if authentication is disabled, satisfy the access rules of Monitor.
func (s *Server) authorizeObserver(ctx context.Context) error {
	if s.authDisabled() {
		return s.monitorGate.authorize(ctx)
	}
	if c := CallerOf(ctx); c.Role != access.Node {
		return status.Error(codes.PermissionDenied, "only nodes of this cluster may call this service")
	}
	return nil
}
