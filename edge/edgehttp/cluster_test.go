package edgehttp_test

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/edgehttp"
	"github.com/tkcoord/tkcoord/edge/headers"
	"github.com/tkcoord/tkcoord/server/servertest"
)

const policies = `
version: 2
policies:
  api:   {limit: 10, period: 24h, plans: {pro: {limit: 20}}}
  trial: {limit: 3, period: 24h, shadow: true}
  tried: {limit: 9, period: 24h, windows: {hour: {limit: 3, period: 1h, shadow: true}}}
  rate:  {strategy: gcra, limit: 10, period: 24h}
  jobs:  {concurrency: {limit: 2, perKey: true}}
`

// forEachMiddleware calls test with the middleware of New, Admit and Reserve, which all use the policy api and the key in
// the header X-Key. The limited handler responds with 202.
func forEachMiddleware(t *testing.T, test func(name string, h http.Handler, api *edge.Limiter, failure *error)) {
	synctest.Test(t, func(t *testing.T) {
		var failure error
		api, o := servertest.NewCluster(t, policies).NewEdge().Limiter("api"), edgehttp.DefaultOptions()
		o.Key = func(r *http.Request) string { return r.Header.Get("X-Key") }
		o.OnError = func(_ *http.Request, err error) { failure = err }
		limit, err1 := edgehttp.New(api, o)
		admit, err2 := edgehttp.Admit(edge.Axes{Rate: api}, edgehttp.AdmitOptions{Options: o})
		reserve, err3 := edgehttp.Reserve(api, edgehttp.ReserveOptions{Options: o})
		if err := errors.Join(err1, err2, err3); err != nil {
			t.Fatal(err)
		}
		accept := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusAccepted) })
		for name, h := range map[string]http.Handler{"New": limit(accept), "Admit": admit(accept), "Reserve": reserve(accept)} {
			failure = nil
			test(name, h, api, &failure)
		}
	})
}

func TestEmptyKey(t *testing.T) {
	forEachMiddleware(t, func(name string, h http.Handler, _ *edge.Limiter, failure *error) {
		w := httptest.NewRecorder()
		h.ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/", nil))
		if w.Code != http.StatusServiceUnavailable || !errors.Is(*failure, edge.ErrInvalid) {
			t.Errorf("%s: got the status %d and the error %v", name, w.Code, *failure)
		}
	})
}

// Without the option ConcurrencyKey, all users would share the limit of the empty key.
func TestMissingConcurrencyKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		limiter, err := servertest.NewCluster(t, policies).NewEdge().ConcurrencyLimiter("jobs", edge.ConcurrencyOptions{})
		if err != nil {
			t.Fatal(err)
		}
		var failure error
		o := edgehttp.DefaultAdmitOptions()
		o.OnError = func(_ *http.Request, err error) { failure = err }
		admit, err := edgehttp.Admit(edge.Axes{Concurrency: limiter}, o)
		if err != nil {
			t.Fatal(err)
		}
		for i := range 5 {
			w := httptest.NewRecorder()
			admit(http.NotFoundHandler()).ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/", nil))
			if w.Code != http.StatusServiceUnavailable || !errors.Is(failure, edge.ErrInvalid) {
				t.Errorf("request %d: got the status %d and the error %v", i, w.Code, failure)
			}
		}
		if inUse := limiter.Stats().InUse; inUse != 0 {
			t.Errorf("the rejected requests hold %d slots", inUse)
		}
	})
}

func TestPreflight(t *testing.T) {
	forEachMiddleware(t, func(name string, h http.Handler, api *edge.Limiter, _ *error) {
		for _, c := range []struct {
			method, origin, requested string
			status                    int
			remaining                 int64
		}{
			{http.MethodOptions, "https://shop.example", "POST", http.StatusNoContent, 10},
			{http.MethodOptions, "https://shop.example", "", http.StatusAccepted, 9},
			{http.MethodOptions, "", "POST", http.StatusAccepted, 8},
			{http.MethodPost, "https://shop.example", "POST", http.StatusAccepted, 7},
		} {
			w, r := httptest.NewRecorder(), httptest.NewRequest(c.method, "/", nil)
			r.Header = http.Header{"X-Key": {name}, "Origin": {c.origin}, "Access-Control-Request-Method": {c.requested}}
			h.ServeHTTP(w, r)
			if d, err := api.Peek(context.Background(), name); w.Code != c.status || d.Remaining != c.remaining {
				t.Errorf("%s, %+v: got the status %d, and %d remain (%v)", name, c, w.Code, d.Remaining, err)
			}
		}
	})
}

// hijackable is a ResponseWriter whose connection a handler can take over.
type hijackable struct{ http.ResponseWriter }

func (hijackable) Hijack() (net.Conn, *bufio.ReadWriter, error) { return nil, nil, nil }

func TestRefundIf(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e, o := servertest.NewCluster(t, policies).NewEdge(), edgehttp.DefaultOptions()
		o.Key, o.Cost = func(*http.Request) string { return "ann" }, func(*http.Request) int64 { return 2 }
		o.RefundIf = func(status int) bool { return status >= 500 }
		o.OnError = func(_ *http.Request, err error) { t.Error(err) }
		if _, err := edgehttp.Admit(edge.Axes{Rate: e.Limiter("api")}, edgehttp.AdmitOptions{Options: o}); err == nil {
			t.Error("Admit has accepted RefundIf, which it would ignore")
		}
		fail := func(w http.ResponseWriter, _ func()) { w.WriteHeader(http.StatusBadGateway) }
		succeed := func(http.ResponseWriter, func()) {}
		hijackAndPanic := func(w http.ResponseWriter, _ func()) {
			_, _, _ = http.NewResponseController(w).Hijack()
			panic(http.ErrAbortHandler)
		}
		for _, c := range []struct {
			name, policy, plan string
			handle             func(w http.ResponseWriter, disconnect func())
			used               int64
		}{
			{"success", "api", "", succeed, 2},
			{"failure", "api", "", fail, 2},
			{"failure with a plan", "api", "pro", fail, 2},
			{"panic", "api", "", func(http.ResponseWriter, func()) { panic(http.ErrAbortHandler) }, 2},
			{"late panic", "api", "", func(w http.ResponseWriter, _ func()) { w.WriteHeader(200); panic(http.ErrAbortHandler) }, 4},
			{"disconnect", "api", "", func(w http.ResponseWriter, disconnect func()) { disconnect(); fail(w, nil) }, 6},
			{"success in shadow mode", "trial", "", succeed, 2},
			{"failure that only shadow mode has admitted", "trial", "", fail, 2},
			{"success under a window in shadow mode", "tried", "", succeed, 2},
			{"failure that such a window would have denied", "tried", "", fail, 2},
			{"timeout without a response", "api", "", func(http.ResponseWriter, func()) { time.Sleep(2 * time.Minute) }, 6},
			{"panic on a hijacked connection", "api", "", hijackAndPanic, 8},
		} {
			o.Plan = func(*http.Request) string { return c.plan }
			limit, err := edgehttp.New(e.Limiter(c.policy), o)
			if err != nil {
				t.Fatal(err)
			}
			ctx, disconnect := context.WithTimeout(t.Context(), time.Minute)
			func() {
				defer disconnect()
				defer func() { _ = recover() }()
				h := limit(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { c.handle(w, disconnect) }))
				h.ServeHTTP(hijackable{httptest.NewRecorder()}, httptest.NewRequestWithContext(ctx, http.MethodGet, "/", nil))
			}()
			if s, err := e.Keys().Get(t.Context(), c.policy, "ann"); err != nil || s.Used != c.used {
				t.Errorf("%s: %d units are used (%v), want %d", c.name, s.Used, err, c.used)
			}
		}
	})
}

func TestRefundIfUnderAPolicyThatCannotRefund(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var failure error
		o := edgehttp.DefaultOptions()
		o.RefundIf = func(status int) bool { return status >= 500 }
		o.OnError = func(_ *http.Request, err error) { failure = err }
		limit, err := edgehttp.New(servertest.NewCluster(t, policies).NewEdge().Limiter("rate"), o)
		if err != nil {
			t.Fatal(err)
		}
		w := httptest.NewRecorder()
		limit(http.NotFoundHandler()).ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/", nil))
		if w.Code != http.StatusServiceUnavailable || !strings.Contains(fmt.Sprint(failure), "applicationRefunds") {
			t.Errorf("got the status %d and the error %v", w.Code, failure)
		}
	})
}

func TestTwoLimitsShowTheTighter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := servertest.NewCluster(t, policies).NewEdge()
		for style, header := range map[headers.Style]string{headers.Draft: "RateLimit-Limit", headers.Legacy: "X-RateLimit-Limit"} {
			for _, plans := range [][]string{{"", "pro"}, {"pro", ""}} {
				h := http.NotFoundHandler()
				for i, plan := range plans {
					o := edgehttp.DefaultOptions()
					o.Style, o.Key = style, func(*http.Request) string { return fmt.Sprint(style, plans, i) }
					o.Plan = func(*http.Request) string { return plan }
					limit, err := edgehttp.New(e.Limiter("api"), o)
					if err != nil {
						t.Fatal(err)
					}
					h = limit(h)
				}
				for i := range 11 { // The last request is denied.
					w := httptest.NewRecorder()
					h.ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/", nil))
					if got := w.Header().Get(header); got != "10" {
						t.Errorf("with the plans %q, response %d has %s: %s, want 10", plans, i, header, got)
					}
				}
			}
		}
	})
}
