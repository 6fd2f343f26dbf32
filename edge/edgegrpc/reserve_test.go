package edgegrpc_test

import (
	"context"
	"testing"
	"testing/synctest"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/edgegrpc"
	"github.com/tkcoord/tkcoord/server/servertest"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// A contextStream is a server stream that has only a context.
type contextStream struct {
	grpc.ServerStream
	ctx context.Context
}

func (s contextStream) Context() context.Context  { return s.ctx }
func (contextStream) SetHeader(metadata.MD) error { return nil }

func TestReserve(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := servertest.NewCluster(t, "version: 2\npolicies:\n  tokens: {limit: 1000, period: 1d, overdraft: true}\n").NewEdge()
		o := edgegrpc.DefaultReserveOptions()
		o.Key, o.Cost = func(context.Context, string) string { return "ann" }, func(context.Context, string) int64 { return 600 }
		o.OnError = func(_ context.Context, _ string, err error) { t.Error(err) }
		r, err := edgegrpc.Reserve(e.Limiter("tokens"), o)
		if err != nil {
			t.Fatal(err)
		}
		want := func(err error, code codes.Code, remaining int64) {
			t.Helper()
			if d, _ := e.Meter("tokens").Peek(t.Context(), "ann"); status.Code(err) != code || d.Remaining != remaining {
				t.Errorf("got %v, and %d remain, want %v and %d", err, d.Remaining, code, remaining)
			}
		}
		unary := func(handle func(context.Context)) error {
			_, err := r.Unary(t.Context(), nil, &grpc.UnaryServerInfo{}, func(ctx context.Context, req any) (any, error) {
				handle(ctx)
				return req, nil
			})
			return err
		}
		want(unary(func(ctx context.Context) { edge.ReportCost(ctx, 10) }), codes.OK, 990)

		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		want(r.Stream(nil, contextStream{ctx: ctx}, &grpc.StreamServerInfo{}, func(_ any, stream grpc.ServerStream) error {
			edge.ReportCost(stream.Context(), 20)
			cancel()
			return stream.SendMsg(nil)
		}), codes.Canceled, 970)

		func() {
			defer func() { _ = recover() }()
			t.Error("the panic was lost:", unary(func(ctx context.Context) { edge.ReportCost(ctx, 30); panic("failed") }))
		}()
		want(unary(func(context.Context) {}), codes.OK, 340)
		want(unary(func(context.Context) { t.Error("the handler ran") }), codes.ResourceExhausted, 340)
	})
}
