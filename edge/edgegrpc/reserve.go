package edgegrpc

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/internal/middleware"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

// ReserveOptions configures [Reserve]. Start from [DefaultReserveOptions].
type ReserveOptions struct {
	// Options.Cost returns the estimate of a call. With an Estimator it returns a prediction, and
	// may be nil.
	Options
	// Reservation has the TTL, and the Estimator if the SDK is to choose the estimates.
	Reservation edge.ReserveOptions
	// Also returns further parts of a call, such as the budget of its team, or a final part under a
	// limit on calls. cost is the result of Options.Cost. Also may be nil.
	Also func(ctx context.Context, method string, cost int64) []edge.Part
}

// DefaultReserveOptions returns ReserveOptions with the values of [DefaultOptions], but without Cost. The
// caller must set Cost, Reservation.Estimator or both.
func DefaultReserveOptions() ReserveOptions {
	o := ReserveOptions{Options: DefaultOptions()}
	o.Cost = nil
	return o
}

// A Reserver limits calls whose cost is known only when they have ended. Its methods Unary and Stream are
// server interceptors.
type Reserver struct {
	limiter *edge.Limiter
	o       ReserveOptions
}

// Reserve returns interceptors that reserve the estimate of each call under l, which may name a token
// budget. They report denials and errors as those of [New] do.
//
// The handler passes its context and the real cost to [edge.ReportCost]. When the handler returns
// or panics, the interceptor settles with the latest reported cost, even if the call was canceled.
// A call whose handler reports nothing is charged its estimate. The call ends only after the
// settlement, whose errors are passed to Options.OnError.
func Reserve(l *edge.Limiter, o ReserveOptions) (*Reserver, error) {
	if o.Cost == nil && o.Reservation.Estimator != nil {
		o.Cost = func(context.Context, string) int64 { return 0 }
	}
	if err := errors.Join(o.Validate(), o.Reservation.Validate()); err != nil {
		return nil, fmt.Errorf("reserve for calls: %w", err)
	}
	if o.RefundIf != nil {
		return nil, fmt.Errorf("reserve for calls: %w", middleware.ErrRefundIf)
	}
	o.PolicyName = cmp.Or(o.PolicyName, l.Policy())
	return &Reserver{l, o}, nil
}

// Unary is a grpc.UnaryServerInterceptor.
func (r *Reserver) Unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (res any, err error) {
	setHeader := func(md metadata.MD) error { return grpc.SetHeader(ctx, md) }
	err = r.run(ctx, info.FullMethod, setHeader, func(ctx context.Context) (err error) {
		res, err = next(ctx, req)
		return err
	})
	return res, err
}

// Stream is a grpc.StreamServerInterceptor.
func (r *Reserver) Stream(srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	return r.run(stream.Context(), info.FullMethod, stream.SetHeader, func(ctx context.Context) error {
		return next(srv, contextStream{stream, ctx})
	})
}

func (r *Reserver) run(ctx context.Context, method string, setHeader func(metadata.MD) error, handler func(context.Context) error) error {
	parts := []edge.Part{{Limiter: r.limiter, Key: r.o.Key(ctx, method), Cost: r.o.Cost(ctx, method)}}
	if r.o.Plan != nil {
		parts[0].Plan = r.o.Plan(ctx, method)
	}
	if r.o.Also != nil {
		parts = append(parts, r.o.Also(ctx, method, parts[0].Cost)...)
	}
	if middleware.PartLacksKey(parts) {
		return r.o.applyDecision(ctx, method, setHeader, edge.Decision{}, middleware.ErrEmptyKey)
	}
	reservation, err := edge.ReserveAll(ctx, r.o.Reservation, parts...)
	defer func() {
		if err := reservation.Settle(ctx); err != nil && r.o.OnError != nil {
			r.o.OnError(ctx, method, err)
		}
	}()
	binding := r.o.Options
	if reservation.Binding > 0 {
		binding.PolicyName = parts[reservation.Binding].Limiter.Policy()
	}
	if err := binding.applyDecision(ctx, method, setHeader, reservation.Decision, err); err != nil {
		return err
	}
	return handler(edge.WithReservation(ctx, reservation))
}
