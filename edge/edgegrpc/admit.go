package edgegrpc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/internal/middleware"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// AdmitOptions configures [Admit]. Start from [DefaultAdmitOptions].
type AdmitOptions struct {
	Options
	// ConcurrencyKey returns a call's key for the concurrency limiter. It is required if its policy
	// sets perKey, and must be nil otherwise.
	ConcurrencyKey func(ctx context.Context, method string) string
	// Value returns a call's value for Axes.Prices. If it is nil, each call has the value 1.
	Value func(ctx context.Context, method string) float64
	// Duration returns how long a call is expected to hold its slot. If it is nil, Prices.Slot has no
	// effect.
	Duration func(ctx context.Context, method string) time.Duration
	// DropOn5xx counts a call as dropped, which lowers an adaptive limit, if it fails with UNKNOWN,
	// DEADLINE_EXCEEDED, INTERNAL, UNAVAILABLE or DATA_LOSS.
	DropOn5xx bool
}

// DefaultAdmitOptions returns AdmitOptions with the values of [DefaultOptions].
func DefaultAdmitOptions() AdmitOptions { return AdmitOptions{Options: DefaultOptions()} }

// An Admitter enforces the concurrency, rate and cost limits of an edge.Axes on calls. Its methods
// Unary and Stream are server interceptors.
type Admitter struct {
	axes edge.Axes
	o    AdmitOptions
}

// Admit returns interceptors that decide calls with [edge.Axes.Admit], and report denials and
// errors as those of [New] do.
//
// The slot of a call or stream is released when its handler returns. The call counts as dropped if
// the handler panics, or if the call's context has ended by then. The handler's context is also
// canceled when this process loses its concurrency share, and an error from the handler is then
// replaced by UNAVAILABLE. A stream then fails even if its handler returns nil, because the handler
// may have sent only some of its messages.
func Admit(x edge.Axes, o AdmitOptions) (*Admitter, error) {
	if err := errors.Join(o.Validate(), x.Validate()); err != nil {
		return nil, fmt.Errorf("admit calls: %w", err)
	}
	if o.RefundIf != nil {
		return nil, fmt.Errorf("admit calls: %w", middleware.ErrRefundIf)
	}
	o.PolicyName = cmp.Or(o.PolicyName, x.Policy())
	return &Admitter{x, o}, nil
}

// Unary is a grpc.UnaryServerInterceptor.
func (a *Admitter) Unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (res any, err error) {
	setHeader := func(md metadata.MD) error { return grpc.SetHeader(ctx, md) }
	err = a.run(ctx, info.FullMethod, setHeader, func(ctx context.Context) (err error) {
		res, err = next(ctx, req)
		return err
	})
	return res, err
}

// Stream is a grpc.StreamServerInterceptor.
func (a *Admitter) Stream(srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	return a.run(stream.Context(), info.FullMethod, stream.SetHeader, func(ctx context.Context) error {
		wrapped := contextStream{stream, ctx}
		return cmp.Or(next(srv, wrapped), wrapped.ended())
	})
}

// A contextStream is a stream with another context, such as one that is also canceled with its slot's
// context. When that context has ended, SendMsg and RecvMsg fail.
type contextStream struct {
	grpc.ServerStream
	ctx context.Context
}

func (s contextStream) Context() context.Context { return s.ctx }

func (s contextStream) SendMsg(m any) error {
	if err := s.ended(); err != nil {
		return err
	}
	return s.ServerStream.SendMsg(m)
}

func (s contextStream) RecvMsg(m any) error {
	if err := s.ended(); err != nil {
		return err
	}
	// Check again, because the context may have ended while RecvMsg was blocked.
	return cmp.Or(s.ServerStream.RecvMsg(m), s.ended())
}

func (s contextStream) ended() error { return status.FromContextError(s.ctx.Err()).Err() }

func (a *Admitter) run(ctx context.Context, method string, setHeader func(metadata.MD) error, handler func(context.Context) error) error {
	req := edge.Request{Key: a.o.Key(ctx, method), Cost: a.o.Cost(ctx, method), Value: 1}
	if a.o.Value != nil {
		req.Value = a.o.Value(ctx, method)
	}
	if a.o.Duration != nil {
		req.Duration = a.o.Duration(ctx, method)
	}
	if a.o.Plan != nil {
		req.Plan = a.o.Plan(ctx, method)
	}
	if a.o.ConcurrencyKey != nil {
		req.ConcurrencyKey = a.o.ConcurrencyKey(ctx, method)
	}
	if middleware.RequestLacksKey(a.axes, req, a.o.ConcurrencyKey != nil) {
		return a.o.applyDecision(ctx, method, setHeader, edge.Decision{}, middleware.ErrEmptyKey)
	}
	admission, err := a.axes.Admit(ctx, req)
	// Release the slot even if a callback in Options panics. A second Release has no effect.
	defer admission.Release(edge.Ignored)
	err = a.o.applyDecision(ctx, method, setHeader, admission.Decision, err)
	if err != nil {
		return err
	}
	admission.Do(ctx, func(ctx context.Context) edge.Outcome {
		err = handler(ctx)
		if err != nil && admission.Context().Err() != nil {
			err = errUnavailable
		}
		switch status.Code(err) {
		case codes.Unknown, codes.DeadlineExceeded, codes.Internal, codes.Unavailable, codes.DataLoss:
			if a.o.DropOn5xx {
				return edge.Dropped
			}
		}
		return edge.OK
	})
	return err
}
