// Package edgegrpc limits gRPC servers: calls, and streams when they open.
package edgegrpc

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/clientip"
	"github.com/tkcoord/tkcoord/edge/headers"
	"github.com/tkcoord/tkcoord/edge/tenant"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"
)

// A Limiter decides on calls; *edge.Limiter is one.
type Limiter interface {
	Check(ctx context.Context, key string, n int64) (edge.Decision, error)
	Policy() string
}

// Options say how calls are counted and answered. Begin with DefaultOptions.
// method is the full name, /package.Service/Method.
type Options struct {
	// Key returns the key of a call, see ByPeer and, for policies whose keys are tenants,
	// ByTenant.
	Key func(ctx context.Context, method string) string
	// Cost returns the cost of a call; below 1 counts as 1.
	Cost func(ctx context.Context, method string) int64
	// Emit sends the headers of Style as response metadata, in lower case.
	Emit  bool
	Style headers.Style
	// PolicyName is the name of the policy in the headers; "" is its own name.
	PolicyName string
	// OnLimited is called for each denial, and OnError for each call that could
	// not be decided. Both may be nil.
	OnLimited func(ctx context.Context, method string, d edge.Decision)
	OnError   func(ctx context.Context, method string, err error)
}

// DefaultOptions limits each client address, with a cost of 1 per call, and
// sends headers in the style headers.Draft.
func DefaultOptions() Options {
	return Options{
		Key: ByPeer(clientip.Default()), Cost: func(context.Context, string) int64 { return 1 },
		Emit: true, Style: headers.Draft,
	}
}

// ByPeer returns a Key that is the address of the client, by a rule. If the
// rule trusts proxies, forwarded addresses are read from the request metadata
// x-forwarded-for.
func ByPeer(rule clientip.Rule) func(context.Context, string) string {
	return func(ctx context.Context, _ string) string {
		address := ""
		if p, ok := peer.FromContext(ctx); ok && p.Addr != nil {
			address = p.Addr.String()
		}
		return rule.Key(address, metadata.ValueFromIncomingContext(ctx, "x-forwarded-for"))
	}
}

// ByTenant is a Key for fairEscrow policies: the tenant that tenant.With gave the call in an
// interceptor that authenticated it, before this one.
func ByTenant(ctx context.Context, _ string) string { return tenant.Of(ctx) }

// Validate reports everything that is missing or out of range.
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
// is not admitted, and fails with DEADLINE_EXCEEDED or CANCELLED.
func New(l Limiter, o Options) (*Interceptor, error) {
	if err := o.Validate(); err != nil {
		return nil, fmt.Errorf("limit calls: %w", err)
	}
	if o.PolicyName == "" {
		o.PolicyName = l.Policy()
	}
	return &Interceptor{l, o}, nil
}

// Unary is a grpc.UnaryServerInterceptor.
func (i *Interceptor) Unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	err := i.admit(ctx, info.FullMethod, func(md metadata.MD) error { return grpc.SetHeader(ctx, md) })
	if err != nil {
		return nil, err
	}
	return next(ctx, req)
}

// Stream is a grpc.StreamServerInterceptor.
func (i *Interceptor) Stream(srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	if err := i.admit(stream.Context(), info.FullMethod, stream.SetHeader); err != nil {
		return err
	}
	return next(srv, stream)
}

// admit returns the status of a call that is not admitted, nil if it is.
func (i *Interceptor) admit(ctx context.Context, method string, setHeader func(metadata.MD) error) error {
	d, err := i.limiter.Check(ctx, i.o.Key(ctx, method), i.o.Cost(ctx, method))
	return i.o.applyDecision(ctx, method, setHeader, d, err)
}

var errUnavailable = status.Error(codes.Unavailable, "rate limiter unavailable")

// applyDecision is admit for a call that has its decision.
func (o *Options) applyDecision(ctx context.Context, method string, setHeader func(metadata.MD) error, d edge.Decision, err error) error {
	if err != nil {
		if o.OnError != nil {
			o.OnError(ctx, method, err)
		}
		if d.Allowed {
			return nil
		}
		if ctx.Err() != nil {
			return status.FromContextError(ctx.Err()).Err()
		}
		return errUnavailable
	}
	if o.Emit {
		md := metadata.MD{}
		for _, f := range o.Style.Of(d, o.PolicyName) {
			md.Append(f.Name, f.Value) // in lower case
		}
		_ = setHeader(md) // fails if headers were sent already; the client can do without
	}
	if d.Allowed {
		return nil
	}
	if o.OnLimited != nil {
		o.OnLimited(ctx, method, d)
	}
	return denialStatus(d)
}

// denialStatus returns the status of a denied call. It has the delay as a RetryInfo,
// too.
func denialStatus(d edge.Decision) error {
	ms := headers.RetryAfterMillis(d)
	s := status.Newf(codes.ResourceExhausted, "rate limit exceeded; retry after %dms", ms)
	if with, err := s.WithDetails(&errdetails.RetryInfo{RetryDelay: durationpb.New(time.Duration(ms) * time.Millisecond)}); err == nil {
		s = with
	}
	return s.Err()
}
