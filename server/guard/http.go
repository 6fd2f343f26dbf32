package guard

import (
	"context"
	"runtime"
	"slices"
	"time"
	"unicode/utf8"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/methods"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
	"github.com/tkcoord/tkcoord/server/internal/rpclimit"
	"github.com/tkcoord/tkcoord/server/internal/tracing"
)

// HTTPHeaders are the only headers of an HTTP request that the guard reads. Each may be empty.
type HTTPHeaders struct {
	Authorization string
	// IdempotencyKeys has one element for each header Idempotency-Key.
	IdempotencyKeys []string
	Traceparent     string
}

// An HTTPRequest is a request on an HTTPConn whose caller has been authorized. It must not be used concurrently.
type HTTPRequest struct {
	guard       *Guard
	arrival     arrival
	traceparent string
	// ctx, method and confined are the argument and the results of Guard.authorize.
	ctx      context.Context
	method   string
	confined bool
	// hasCalled is true once runCall has used those results.
	hasCalled bool
	// reserved is the number of bytes that Reserve has charged.
	reserved int
}

// errNotAccepted is the error for a bug in a front end, whose clients without a role would not be throttled.
var errNotAccepted = status.Error(codes.Internal, "the front end has not called Guard.AcceptHTTP")

// BeginHTTP checks that the caller of a request on conn may call a method, and that the caller is not
// being shed. It needs only the request's headers, and must follow AcceptHTTP. The error is a status
// error. If there is none, the caller must call End.
func (g *Guard) BeginHTTP(ctx context.Context, conn *HTTPConn, h HTTPHeaders, method string) (*HTTPRequest, error) {
	if !conn.isAccepted {
		return nil, errNotAccepted
	}
	start := time.Now()
	r := &HTTPRequest{guard: g, method: method, traceparent: h.Traceparent}
	r.arrival = arrival{conn: conn.info, address: conn.RemoteAddr(), authorization: h.Authorization, idempotencyKeys: h.IdempotencyKeys}
	ctx = admission.WithConn(ctx, conn.paced)
	r.arrival.refusal = g.authenticate(&r.arrival, method) // The console may have found a token that AcceptHTTP has not seen.
	g.reconnectIfUnready(&conn.info, method)
	err := g.screen(ctx, &r.arrival, methods.Priority(method))
	if err != nil {
		return nil, err
	}
	r.ctx, r.confined, err = g.authorize(ctx, &r.arrival, method)
	if err != nil {
		g.ObserveCall(method, status.Code(err), time.Since(start))
		return nil, err
	}
	return r, nil
}

// screen returns a status error if the gate would shed a call of the client with the given priority.
func (g *Guard) screen(ctx context.Context, a *arrival, p admission.Priority) error {
	classify := func(context.Context, string) (admission.Priority, bool) { return p, true }
	return g.gate.Screen(ctx, "", classify, func(context.Context) string {
		c, _, _ := g.identify(a)
		return c.GateName()
	})
}

// Context returns a child of the context that BeginHTTP was given, which carries the caller.
func (r *HTTPRequest) Context() context.Context { return r.ctx }

// Caller returns the caller of the request.
func (r *HTTPRequest) Caller() incoming.Caller { return incoming.CallerOf(r.ctx) }

// MissingRoles returns nil if the caller's role allows a method, and otherwise the roles that do. Unlike a
// refused Call, it leaves no audit record.
func (r *HTTPRequest) MissingRoles(method string) []access.Role {
	c := incoming.FromContext(r.ctx).Caller
	ignoresRoles := r.guard.IsAuthDisabled() || r.guard.isLenientWith(c)
	if ignoresRoles || methods.Allows(method, c.Role) {
		return nil
	}
	return slices.Clone(methods.Roles(method))
}

// Reserve charges memory for the request's body to the caller's part of Limits.RequestBytes, until End is
// called. The error is a status error.
func (r *HTTPRequest) Reserve(bytes int) error {
	if err := r.guard.gate.IncompleteAccount(incoming.FromContext(r.ctx).Caller.GateName())(bytes); err != nil {
		return rpcerr.Exhausted(err)
	}
	r.reserved += bytes
	return nil
}

// Compute runs work, which must not block, as a call of normal priority with a weight. If the caller is being shed,
// Compute returns a status error instead.
func (r *HTTPRequest) Compute(weight int, work func()) error {
	g := r.guard
	if err := g.screen(r.ctx, &r.arrival, admission.Normal); err != nil {
		return err
	}
	gated := g.gate.NewCall(r.ctx, incoming.FromContext(r.ctx).Caller.GateName(), admission.Normal)
	defer gated.Finish()
	if err := gated.AdmitWeight(weight, 0); err != nil {
		return err
	}
	// Work that never blocks would leave the gate before the next request arrives there, and the backlog would
	// form in the scheduler instead.
	runtime.Gosched()
	work()
	return nil
}

// End releases what Reserve has charged.
func (r *HTTPRequest) End() {
	if r.reserved > 0 {
		_ = r.guard.gate.IncompleteAccount(incoming.FromContext(r.ctx).Caller.GateName())(-r.reserved) // Releasing cannot fail.
	}
}

// IdempotencyKey returns the request's idempotency key or "", for a method that does not read the key
// itself. The error is a status error.
func (r *HTTPRequest) IdempotencyKey() (string, error) {
	key, err := incoming.IdempotencyKey(r.ctx, "")
	return key, rpcerr.Status(err, "", r.guard.cfg.Log)
}

// Call authorizes, admits, counts and traces a call on behalf of the caller of r, and passes a copy of req to handle, which is a
// method of package service. The type of req determines the method for which the caller is authorized. The error is a status error.
func Call[Q, R proto.Message](ctx context.Context, r *HTTPRequest, handle func(context.Context, Q) (R, error), req Q) (res R, _ error) {
	m := newUnaryMethod(methods.OfRequest(req))
	if m.name == "" {
		return res, status.Errorf(codes.Unimplemented, "package methods lists no method that takes a %s", proto.MessageName(req))
	}
	err := r.runCall(ctx, m.name, func(ctx context.Context, confined bool) error {
		encoded, err := encodeRequest(m.name, req) // The gate weighs and bounds encoded requests.
		if err != nil {
			return err
		}
		return r.guard.admitUnary(ctx, &m, confined, rpclimit.Encoded(encoded), func(ctx context.Context, decode func(any) error) error {
			admitted := req.ProtoReflect().New().Interface().(Q)
			if err := decode(admitted); err != nil {
				return err
			}
			res, err = handle(ctx, admitted)
			return err
		})
	})
	return res, err
}

// encodeRequest encodes the request of a method, or returns the status error with which gRPC would refuse it.
func encodeRequest(method string, req proto.Message) ([]byte, error) {
	limit := wire.MaxMessage
	if wire.CarriesPolicies(method) {
		limit = wire.MaxUploadBytes
	}
	encoded, err := proto.Marshal(req)
	switch {
	case err != nil:
		return nil, errInvalidUTF8
	case len(encoded) > limit:
		return nil, status.Errorf(codes.InvalidArgument, "the request is too large: encoded, it has more than %d bytes", limit)
	}
	return encoded, nil
}

var errInvalidUTF8 = status.Error(codes.InvalidArgument, "a string in the request is not valid UTF-8")

// Charge is like Call for a method that charges or tests a cost. It shortens the long keys in req, completes req
// as AuthorizeCharge does, and passes it to handle.
func (r *HTTPRequest) Charge(
	ctx context.Context, method string, handle func(context.Context, *decide.Request) (decide.Result, error), req *decide.Request,
) (res decide.Result, _ error) {
	err := r.runCall(ctx, method, func(ctx context.Context, _ bool) (err error) {
		bytes := 0
		for i := range req.Parts {
			p := &req.Parts[i]
			for _, text := range [...]string{p.Policy, p.Key, p.Requested.Plan} {
				if !utf8.ValidString(text) {
					return errInvalidUTF8
				}
				bytes += len(text)
			}
			p.ShortenKey()
		}
		gated := r.guard.gate.NewCall(ctx, incoming.FromContext(ctx).Caller.GateName(), methods.Priority(method))
		defer gated.Finish()
		if err := gated.AdmitWeight(admission.CallWeight+len(req.Parts)+bytes/admission.BytesPerWeight, bytes); err != nil {
			return err
		}
		if err := r.guard.AuthorizeCharge(ctx, method, req); err != nil {
			return err
		}
		res, err = handle(gated, req)
		return err
	})
	return res, err
}

// RunBatch runs serve with a context that has the caller and the span of the request. The items of a batch are authorized and counted
// one by one, so RunBatch counts only a refusal of the whole batch, which is the error of serve.
func (r *HTTPRequest) RunBatch(ctx context.Context, serve func(context.Context) error) error {
	start := time.Now()
	ctx, span := r.guard.cfg.Traces.StartHTTP(ctx, tkcoordv1.Edge_Decide_FullMethodName, r.traceparent)
	err := serve(incoming.NewContext(ctx, incoming.FromContext(r.ctx)))
	tracing.EndSpan(span, err)
	if err != nil {
		r.guard.ObserveCall(tkcoordv1.Edge_Decide_FullMethodName, status.Code(err), time.Since(start))
	}
	return err
}

// runCall runs serve as an authorized call of a method, with the call's metrics and span. serve gets the results of
// Guard.authorize. Every call but a first one of the method that BeginHTTP was given is authorized anew.
func (r *HTTPRequest) runCall(ctx context.Context, method string, serve func(ctx context.Context, confined bool) error) (err error) {
	g, start := r.guard, time.Now()
	ctx, span := g.cfg.Traces.StartHTTP(ctx, method, r.traceparent)
	defer func() {
		tracing.EndSpan(span, err)
		g.ObserveCall(method, status.Code(err), time.Since(start))
	}()
	confined := r.confined
	switch call := incoming.FromContext(r.ctx); {
	case r.hasCalled || method != r.method:
		ctx, confined, err = g.authorize(ctx, &r.arrival, method)
	case incoming.FromContext(ctx) != call: // A context without the caller would have the permissions of the node itself.
		ctx = incoming.NewContext(ctx, call)
	}
	r.hasCalled = true
	if err != nil {
		return err
	}
	return serve(ctx, confined)
}
