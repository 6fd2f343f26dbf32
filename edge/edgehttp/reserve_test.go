package edgehttp_test

import (
	"context"
	"net/http"
	"net/http/httptest"
	"testing"
	"testing/synctest"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/edgehttp"
	"github.com/tkcoord/tkcoord/server/servertest"
)

func TestReserve(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := servertest.NewCluster(t, `
version: 2
policies:
  tokens: {limit: 1000, period: 1d, overdraft: true}
  requests: {strategy: fixedWindow, limit: 4, period: 24h}
`).NewEdge()
		o := edgehttp.DefaultReserveOptions()
		if _, err := edgehttp.Reserve(e.Limiter("tokens"), o); err == nil {
			t.Error("options without an estimate were accepted")
		}
		o.Key, o.Cost = func(*http.Request) string { return "ann" }, func(*http.Request) int64 { return 300 }
		o.Also = func(*http.Request, int64) []edge.Part {
			return []edge.Part{{Limiter: e.Limiter("requests"), Key: "ann", Final: true}}
		}
		o.OnError = func(_ *http.Request, err error) { t.Error(err) }
		reserve, err := edgehttp.Reserve(e.Limiter("tokens"), o)
		if err != nil {
			t.Fatal(err)
		}
		for _, c := range []struct {
			name      string
			handle    func(ctx context.Context, disconnect func())
			status    int
			remaining int64
		}{
			{"reported", func(ctx context.Context, _ func()) { edge.ReportCost(ctx, 5); edge.ReportCost(ctx, 10) }, 200, 990},
			{"panic", func(ctx context.Context, _ func()) { edge.ReportCost(ctx, 20); panic(http.ErrAbortHandler) }, 200, 970},
			{"disconnect", func(ctx context.Context, disconnect func()) { disconnect(); edge.ReportCost(ctx, 30) }, 200, 940},
			{"not reported", func(context.Context, func()) {}, 200, 640},
			{"denied", func(context.Context, func()) { t.Error("the handler ran") }, 429, 640},
		} {
			ctx, cancel := context.WithCancel(t.Context())
			var handlerCtx context.Context
			response := httptest.NewRecorder()
			func() {
				defer cancel()
				defer func() {
					if panicked := recover() != nil; panicked != (c.name == "panic") {
						t.Errorf("%s: panicked is %v", c.name, panicked)
					}
				}()
				handler := reserve(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
					handlerCtx = r.Context()
					c.handle(handlerCtx, cancel)
				}))
				handler.ServeHTTP(response, httptest.NewRequestWithContext(ctx, http.MethodPost, "/", nil))
			}()
			if handlerCtx != nil && edge.ReportCost(handlerCtx, 1) {
				t.Errorf("%s: a cost was accepted after the settlement", c.name)
			}
			if d, err := e.Meter("tokens").Peek(t.Context(), "ann"); response.Code != c.status || d.Remaining != c.remaining {
				t.Errorf("%s: status %d, and %d remain (%v), want %d and %d",
					c.name, response.Code, d.Remaining, err, c.status, c.remaining)
			}
		}
	})
}
