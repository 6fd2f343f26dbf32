package guard

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/methods"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
)

// errNotAtEdge refuses a call at an edge process, whose callers have at most the role client.
var errNotAtEdge = rpcerr.Forbidden("an edge serves only the calls of the role client: send this request to a node")

// authorize identifies the caller and checks that the caller's role allows the method. It needs
// only the call's headers. It returns a context that carries the incoming.Call, or the status error
// that refuses the call. If confined is true, the caller may use only some policies, and the
// policies that the request names must still be checked with checkPolicies.
func (g *Guard) authorize(ctx context.Context, a *arrival, method string) (_ context.Context, confined bool, _ error) {
	if err := cmp.Or(g.checkRefusal(a.refusal, method), a.conn.conn.check()); err != nil {
		return nil, false, err
	}
	if g.node == nil && !methods.Allows(method, access.Client) {
		return nil, false, errNotAtEdge
	}
	c, forwardedByNode, why := g.identify(a)
	// A lenient node does not check a forwarded call, because the forwarding node has already counted any violation.
	wasCounted := forwardedByNode && g.cfg.Lenient
	if !g.IsAuthDisabled() && !wasCounted {
		if err := g.checkRole(c, why, method); err != nil {
			g.cfg.Denied(incoming.WithCaller(ctx, c), method, status.Convert(err).Message())
			return nil, false, err
		}
		confined = g.isConfined(c, method)
	}
	if err := g.checkServiceSecret(a, c, method); err != nil {
		return nil, false, err
	}
	if !forwardedByNode {
		a.conn.account.noteToken(c, a.authorization)
	}
	call := &incoming.Call{
		Caller: c, IdempotencyKeys: a.idempotencyKeys, WantsIndex: a.wantsIndex, IsForwarded: a.isForwarded,
		IsForApplication: a.isForApplication, KeysRefusal: g.checkMaySeeKeys(a, c, method),
	}
	if method == throttlekitv1.Fleet_Reserve_FullMethodName {
		call.FleetDigest = g.fleetGate.presentedDigest(a)
	}
	return incoming.NewContext(ctx, call), confined, nil
}

// AuthorizeEdgeProcess is like Authorize, but admits only edge processes.
func (g *Guard) AuthorizeEdgeProcess(ctx context.Context, method, policy string) (*access.Identity, error) {
	identity, err := g.Authorize(ctx, method, policy)
	if err != nil {
		return nil, err
	}
	if err := identity.CheckEdgeProcess(); err != nil {
		return nil, rpcerr.Forbidden(err.Error())
	}
	return identity, nil
}

// Authorize authorizes a gRPC call on a listener that has Credentials, but no GRPCServer. It returns
// the caller's identity, which must not be modified, or a status error. policy is the policy that
// the request uses, or "" if that is not known yet.
func (g *Guard) Authorize(ctx context.Context, method, policy string) (*access.Identity, error) {
	if g.IsAuthDisabled() {
		return g.AuthorizeAnyone(ctx, method, policy)
	}
	ctx, confined, err := g.authorize(ctx, grpcArrival(ctx), method)
	if err != nil {
		return nil, err
	}
	c := incoming.FromContext(ctx).Caller
	if confined && policy != "" {
		if err := g.checkPolicies(c, method, policy); err != nil {
			return nil, err
		}
	}
	return &c.Identity, nil
}

// AuthorizeAnyone is like Authorize, for a listener that has InsecureCredentials. It refuses only the calls on a connection that
// has no room in Limits.Connections.
func (g *Guard) AuthorizeAnyone(ctx context.Context, method, _ string) (*access.Identity, error) {
	if err := g.checkRefusal(refusalOf(ctx), method); err != nil {
		return nil, err
	}
	return &anonymous, nil
}

// anonymous is the identity of all callers while authentication is disabled.
var anonymous access.Identity

// isConfined reports whether the policies in c's requests to a method must be checked. On a lenient
// node, a caller whose role forbids the method is not confined, so that checkPolicies does
// not count the request again.
func (g *Guard) isConfined(c *incoming.Caller, method string) bool {
	return !g.IsAuthDisabled() && len(c.Policies) > 0 && methods.Allows(method, c.Role)
}

// checkRole returns nil if the role of c allows a method, and otherwise the result of refuse. why, if not nil, explains
// why the caller has no role.
func (g *Guard) checkRole(c *incoming.Caller, why error, method string) error {
	if methods.Allows(method, c.Role) {
		return nil
	}
	denial := describeNeededRoles(method)
	switch {
	case c.Role != access.None:
		denial += fmt.Sprintf(", and %s has the role %s", c.Name, c.Role)
	case why != nil:
		denial += ": " + why.Error()
	}
	if errors.Is(why, errNoToken) {
		return g.refuse(c, method, denial, adviseOnToken(method))
	}
	return g.refuse(c, method, denial)
}

// adviseOnToken says how a caller of method presents a token. The advice follows the first "; " of the message, where
// the client libraries cut it off in order to name their own settings.
func adviseOnToken(method string) string {
	if method == envoyv1.ShouldRateLimit {
		return `add { key: authorization, value: "Bearer TOKEN" } to the initial_metadata of Envoy's grpc_service`
	}
	return `send the header "Authorization: Bearer TOKEN"`
}

// describeNeededRoles says who may call a method.
func describeNeededRoles(method string) string {
	short := path.Base(method)
	var names []string
	for _, role := range methods.Roles(method) {
		names = append(names, string(role))
	}
	switch {
	case names == nil:
		return "no role allows " + short
	case methods.IsOnlyFor(method, access.Node):
		return "only nodes of this cluster may call " + short
	}
	return fmt.Sprintf("%s needs the role %s", short, strings.Join(names, " or "))
}

// checkPolicies returns nil if c may use all of the named policies, and otherwise the result of refuse.
func (g *Guard) checkPolicies(c *incoming.Caller, method string, names ...string) error {
	for _, name := range names {
		if c.MayUse(name) {
			continue
		}
		if err := g.refuse(c, method, c.DescribeForbiddenPolicy(name)); err != nil {
			return err
		}
	}
	return nil
}

// CheckCharge returns nil if c, whose role has been checked for a method, may make the charge through
// that method. c is nil for the node itself. The error is a status error.
func (g *Guard) CheckCharge(c *incoming.Caller, method string, charge *fsm.Charge) error {
	if c == nil || g.IsAuthDisabled() {
		return nil
	}
	if !methods.Allows(method, c.Role) { // A lenient node has let the call through, and has already counted it.
		return nil
	}
	if charge.Mode != fsm.ModeTest && !methods.MayCharge(c.Role) {
		return g.refuse(c, method, fmt.Sprintf("%s has the role %s, which may test a request but not charge it", c.Name, c.Role))
	}
	for i := range charge.Parts {
		if name := charge.Parts[i].Policy; !c.MayUse(name) {
			return g.refuse(c, method, c.DescribeForbiddenPolicy(name))
		}
	}
	return nil
}

// AuthorizeCharge is CheckCharge for r, the request of the call of method in ctx. It also completes r with the caller, and
// with the idempotency key from the call's headers if r has none. The error is a status error.
func (g *Guard) AuthorizeCharge(ctx context.Context, method string, r *decide.Request) (err error) {
	call := incoming.FromContext(ctx)
	if err := g.CheckCharge(call.Caller, method, &r.Charge); err != nil {
		return err
	}
	switch {
	case r.Mode == fsm.ModeTest:
		r.Once = decide.Once{}
	case r.Once.Batch != nil:
		err = scopeItem(call, &r.Once)
	case r.Once.IsRequestID:
		r.Once.Key, err = incoming.KeyOfRequestID(ctx, r.Once.Key)
	default:
		r.Once.Key, err = incoming.IdempotencyKey(ctx, r.Once.Key)
	}
	if err != nil {
		return rpcerr.Public(err, g.cfg.Log)
	}
	r.Caller, r.SkipsCache = decide.Caller{Method: method, Owner: incoming.OwnerOf(ctx), IsAuthorized: true}, call.WantsIndex
	if r.Once.Key != "" {
		r.Caller.Scope = incoming.CallerScope(call.Caller)
	}
	if r.Reservation != nil {
		r.Reservation.Owner = string(incoming.CallerScope(call.Caller))
	}
	return nil
}

// scopeItem validates the header of the item that an undo names in once, and scopes its sequence to the caller, as for a whole batch.
func scopeItem(call *incoming.Call, once *decide.Once) error {
	if once.Key != "" || len(call.IdempotencyKeys) > 0 {
		return &fsm.FieldError{Field: "batch", Value: "one together with a request ID or an idempotency key", Want: "only one of them"}
	}
	header, err := wire.BatchHeaderFromProto(once.Batch)
	if err != nil {
		return err
	}
	once.Batch.SequenceId = incoming.ScopeSequence(incoming.CallerScope(call.Caller), once.Batch.SequenceId)
	return header.Validate()
}

// refuse records that c may not make its call of method, for the reason denial, and returns a status error that
// names the missing permission. A lenient node records all violations, but refuses only unknown methods and those that
// are reserved for nodes and regions.
func (g *Guard) refuse(c *incoming.Caller, method, denial string, advice ...string) error {
	refusal := &wire.AdviceError{Err: errors.New(denial), Advice: advice}
	roles := methods.Roles(method)
	isForClients := len(roles) > 0 && !roles[0].IsOfNodes()
	lenient := isForClients && g.isLenientWith(c)
	g.refusals.recordForbidden(c, method, refusal.Error(), !lenient)
	if lenient {
		return nil
	}
	code := codes.PermissionDenied
	if c.Via == "" {
		code = codes.Unauthenticated
	}
	return wire.Error(code, refusal.Error(), reason.Forbidden, wire.MetadataOf(refusal))
}

// isLenientWith reports whether the node lets c make calls that its role forbids. A node with TLS never does so for an
// anonymous caller, who has passed the handshake only in order to present a token.
func (g *Guard) isLenientWith(c *incoming.Caller) bool {
	return g.cfg.Lenient && (c.Via != "" || g.cfg.TLS == nil)
}
