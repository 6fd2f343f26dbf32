// Package edgegrpc provides gRPC server interceptors that enforce rate and concurrency limits. A
// stream is checked once, when it opens.
package edgegrpc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/protoadapt"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/clientip"
	"github.com/tkcoord/tkcoord/edge/headers"
	"github.com/tkcoord/tkcoord/edge/internal/middleware"
	"github.com/tkcoord/tkcoord/edge/tenant"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A Limiter decides whether calls are admitted. *edge.Limiter implements it.
type Limiter interface {
	Check(ctx context.Context, key string, n int64) (edge.Decision, error)
	Policy() string
}

// Options configures how calls are counted and how denials are reported. Start from
// [DefaultOptions]. The method argument of the callbacks is the full method name,
// /package.Service/Method.
type Options struct {
	// Key returns the rate limit key of a call. See [ByPeer] and, for policies whose keys are
	// tenants, [ByTenant]. A call with an empty key is passed to OnError, and fails with UNAVAILABLE.
	Key func(ctx context.Context, method string) string
	// Cost returns the cost of a call. A value below 1 counts as 1.
	Cost func(ctx context.Context, method string) int64
	// Plan returns the name of the policy's plan that applies to a call, or "" for none; see
	// [edge.PlanLimiter]. It may be nil. Derive the plan from the authenticated user, never from metadata
	// that the client can choose.
	Plan func(ctx context.Context, method string) string
	// RefundIf reports whether a call that has ended with the given code gets its cost back; see
	// [edge.Limiter.CheckUndoable]. A panic counts as INTERNAL. A call that its client has canceled, or whose
	// deadline has passed, is never refunded. The error of a refund is passed to OnError. RefundIf may be
	// nil, and only [New] supports it.
	RefundIf func(codes.Code) bool
	// Emit enables the rate limit headers that Style selects. They are sent as response metadata,
	// in lower case.
	Emit  bool
	Style headers.Style
	// PolicyName is the policy name that appears in the headers. If it is empty, the limiter's
	// policy name is used.
	PolicyName string
	// OnLimited is called for each denial, and OnError for each call that could
	// not be decided. Both may be nil.
	OnLimited func(ctx context.Context, method string, d edge.Decision)
	OnError   func(ctx context.Context, method string, err error)
}

// DefaultOptions returns options that use the client's address as the key, charge 1 per call, and
// send headers in the style headers.Draft. The key trusts no proxy, and logs one warning if it
// ignores x-forwarded-for; see [ByPeer].
func DefaultOptions() Options {
	return Options{
		Key: byAddress(middleware.NewDefaultKey("edgegrpc.ByPeer")), Cost: func(context.Context, string) int64 { return 1 },
		Emit: true, Style: headers.Draft,
	}
}

// ByPeer returns a function for Options.Key that derives the key from the client's address
// according to rule. If the rule trusts proxies, forwarded addresses are read from the request
// metadata x-forwarded-for.
func ByPeer(rule clientip.Rule) func(context.Context, string) string {
	return byAddress(rule.Key)
}

func byAddress(key func(peer string, forwarded []string) string) func(context.Context, string) string {
	return func(ctx context.Context, _ string) string {
		address := ""
		if p, ok := peer.FromContext(ctx); ok && p.Addr != nil {
			address = p.Addr.String()
		}
		return key(address, metadata.ValueFromIncomingContext(ctx, "x-forwarded-for"))
	}
}

// ByTenant is a function for Options.Key under fair shares. It returns the tenant that an
// earlier, authenticating interceptor stored with [tenant.With].
func ByTenant(ctx context.Context, _ string) string { return tenant.Of(ctx) }

// Validate returns an error that lists every missing or invalid field, or nil.
func (o *Options) Validate() error {
	var errs []error
	if o.Key == nil {
		errs = append(errs, errors.New("Key: missing"))
	}
	if o.Cost == nil {
		errs = append(errs, errors.New("Cost: missing"))
	}
	if err := o.Style.Validate(); err != nil {
		errs = append(errs, fmt.Errorf("Style: %w", err))
	}
	return errors.Join(errs...)
}

// An Interceptor limits calls. Its methods Unary and Stream are server
// interceptors.
type Interceptor struct {
	limiter Limiter
	o       Options
}

// New returns an interceptor. A denied call fails with RESOURCE_EXHAUSTED. One
// that could not be decided is admitted if the edge's fail policy says so, and
// otherwise fails with UNAVAILABLE. A call whose context ends before the decision
// is not admitted, and fails with DEADLINE_EXCEEDED or CANCELLED. The status of a
// refusal has the reason in an ErrorInfo detail, and a RetryInfo detail unless waiting
// does not help.
func New(l Limiter, o Options) (*Interceptor, error) {
	if err := o.Validate(); err != nil {
		return nil, fmt.Errorf("limit calls: %w", err)
	}
	if err := middleware.CheckLimiter(l, o.Plan != nil, o.RefundIf != nil); err != nil {
		return nil, fmt.Errorf("limit calls: %w", err)
	}
	if o.PolicyName == "" {
		o.PolicyName = l.Policy()
	}
	return &Interceptor{l, o}, nil
}

// Unary is a grpc.UnaryServerInterceptor.
func (i *Interceptor) Unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (res any, err error) {
	err = i.run(ctx, info.FullMethod, func(md metadata.MD) error { return grpc.SetHeader(ctx, md) }, func() (err error) {
		res, err = next(ctx, req)
		return err
	})
	return res, err
}

// Stream is a grpc.StreamServerInterceptor.
func (i *Interceptor) Stream(srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	return i.run(stream.Context(), info.FullMethod, stream.SetHeader, func() error { return next(srv, stream) })
}

// run checks a call, and calls handler if the call is admitted. It returns the status error for the client.
func (i *Interceptor) run(ctx context.Context, method string, setHeader func(metadata.MD) error, handler func() error) error {
	limiter := i.limiter
	if i.o.Plan != nil {
		limiter = limiter.(middleware.PlanLimiter).WithPlan(i.o.Plan(ctx, method))
	}
	key, cost := i.o.Key(ctx, method), i.o.Cost(ctx, method)
	if key == "" {
		return i.o.applyDecision(ctx, method, setHeader, edge.Decision{}, middleware.ErrEmptyKey)
	}
	if i.o.RefundIf == nil {
		d, err := limiter.Check(ctx, key, cost)
		if refusal := i.o.applyDecision(ctx, method, setHeader, d, err); refusal != nil {
			return refusal
		}
		return handler()
	}
	check, err := limiter.(middleware.UndoableLimiter).CheckUndoable(ctx, key, cost)
	defer check.Keep()
	if refusal := i.o.applyDecision(ctx, method, setHeader, check.Decision, err); refusal != nil {
		return refusal
	}
	code := codes.Internal
	defer func() {
		// A client could otherwise get work for free, by canceling the call just before its end.
		if ctx.Err() != nil || !i.o.RefundIf(code) {
			return
		}
		_, err := check.Undo(context.WithoutCancel(ctx))
		if err != nil && i.o.OnError != nil {
			i.o.OnError(ctx, method, err)
		}
	}()
	err = handler()
	code = codeForClient(err)
	return err
}

// codeForClient returns the code that a gRPC server sends if its handler returns err.
func codeForClient(err error) codes.Code {
	if s, isStatus := status.FromError(err); isStatus {
		return s.Code()
	}
	return status.FromContextError(err).Code()
}

var errUnavailable = status.Error(codes.Unavailable, "rate limiter unavailable")

// applyDecision calls OnError or OnLimited, and sets the headers for a call's decision. It returns
// nil if the call is admitted, and the status error for the client otherwise.
func (o *Options) applyDecision(ctx context.Context, method string, setHeader func(metadata.MD) error, d edge.Decision, err error) error {
	if err != nil || d.Reason.Undecided() {
		if o.OnError != nil {
			o.OnError(ctx, method, cmp.Or(err, edge.ErrUnavailable))
		}
		if d.Allowed {
			return nil
		}
		if ctx.Err() != nil {
			return status.FromContextError(ctx.Err()).Err()
		}
		return refusalStatus(status.Convert(errUnavailable), d)
	}
	if o.Emit {
		md := metadata.MD{}
		for _, f := range o.Style.Of(d, o.PolicyName) {
			md.Append(f.Name, f.Value) // Append converts the name to lower case.
		}
		// This fails if the headers were already sent, which is harmless because they are only
		// informational.
		_ = setHeader(md)
	}
	if d.Allowed {
		return nil
	}
	if o.OnLimited != nil {
		o.OnLimited(ctx, method, d)
	}
	return denialStatus(d)
}

// denialStatus returns the status error for a denied call. The message has the retry delay too.
func denialStatus(d edge.Decision) error {
	cause := strategy.PropertiesOf(d.Reason).Message
	message := fmt.Sprintf("%s; retry after %dms", cmp.Or(cause, "rate limit exceeded"), headers.RetryAfterMillis(d))
	if d.Reason.WaitingNeverHelps(d.RetryAfter != 0) {
		message = cmp.Or(cause, "the call is denied until an operator acts") + "; a retry does not help"
	}
	return refusalStatus(status.New(codes.ResourceExhausted, message), d)
}

// refusalStatus returns the error of s, with the reason and the retry delay of d as details.
func refusalStatus(s *status.Status, d edge.Decision) error {
	var details []protoadapt.MessageV1
	if ms := headers.RetryAfterMillis(d); ms > 0 {
		details = append(details, &errdetails.RetryInfo{RetryDelay: durationpb.New(time.Duration(ms) * time.Millisecond)})
	}
	if d.Reason != edge.ReasonNone {
		details = append(details, &errdetails.ErrorInfo{Domain: reason.Domain, Reason: d.Reason.String()})
	}
	if with, err := s.WithDetails(details...); err == nil {
		s = with
	}
	return s.Err()
}
