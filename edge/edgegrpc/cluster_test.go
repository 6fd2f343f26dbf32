package edgegrpc_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/edgegrpc"
	"github.com/tkcoord/tkcoord/server/servertest"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

func TestEmptyKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		api := servertest.NewCluster(t, "version: 2\npolicies: {api: {limit: 10, period: 24h}}").NewEdge().Limiter("api")
		o := edgegrpc.DefaultOptions()
		o.Key = func(context.Context, string) string { return "" }
		limit, err1 := edgegrpc.New(api, o)
		admit, err2 := edgegrpc.Admit(edge.Axes{Rate: api}, edgegrpc.AdmitOptions{Options: o})
		reserve, err3 := edgegrpc.Reserve(api, edgegrpc.ReserveOptions{Options: o})
		if err := errors.Join(err1, err2, err3); err != nil {
			t.Fatal(err)
		}
		all := map[string]grpc.UnaryServerInterceptor{"New": limit.Unary, "Admit": admit.Unary, "Reserve": reserve.Unary}
		for name, unary := range all {
			_, err := unary(t.Context(), nil, &grpc.UnaryServerInfo{}, func(context.Context, any) (any, error) { return 1, nil })
			if status.Code(err) != codes.Unavailable {
				t.Errorf("%s: got %v, want UNAVAILABLE", name, err)
			}
		}
	})
}

func TestRefundIf(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := servertest.NewCluster(t, "version: 2\npolicies: {api: {limit: 10, period: 24h}}").NewEdge()
		o := edgegrpc.DefaultOptions()
		o.Key = func(context.Context, string) string { return "ann" }
		o.RefundIf = func(code codes.Code) bool { return code == codes.Internal || code == codes.DeadlineExceeded }
		o.OnError = func(_ context.Context, _ string, err error) { t.Error(err) }
		limit, err := edgegrpc.New(e.Limiter("api"), o)
		if err != nil {
			t.Fatal(err)
		}
		internal := status.Error(codes.Internal, "")
		for _, c := range []struct {
			name   string
			handle func(cancel func()) error
			used   int64
		}{
			{"success", func(func()) error { return nil }, 1},
			{"failure", func(func()) error { return internal }, 1},
			{"panic", func(func()) error { panic("injected") }, 1},
			{"timeout of a dependency", func(func()) error { return fmt.Errorf("query: %w", context.DeadlineExceeded) }, 1},
			{"other failure", func(func()) error { return status.Error(codes.NotFound, "") }, 2},
			{"canceled", func(cancel func()) error { cancel(); return internal }, 3},
		} {
			ctx, cancel := context.WithCancel(t.Context())
			func() {
				defer cancel()
				defer func() { _ = recover() }()
				handler := func(context.Context, any) (any, error) { return nil, c.handle(cancel) }
				_, _ = limit.Unary(ctx, nil, &grpc.UnaryServerInfo{}, handler)
			}()
			if s, err := e.Keys().Get(t.Context(), "api", "ann"); err != nil || s.Used != c.used {
				t.Errorf("%s: %d units are used (%v), want %d", c.name, s.Used, err, c.used)
			}
		}
	})
}
