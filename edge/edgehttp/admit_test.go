package edgehttp

import (
	"context"
	"net/http"
	"net/http/httptest"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/bidprice"
	"github.com/tkcoord/tkcoord/edge/internal/concurrencytest"
	"github.com/tkcoord/tkcoord/edge/internal/exampletest"
)

// However a request ends, its slot is released, and the cluster learns whether it was dropped.
func TestAdmitOutcomes(t *testing.T) {
	type handler func(w http.ResponseWriter, hangUp func())
	for _, tt := range []struct {
		name           string
		handle         handler
		on5xx, dropped bool
	}{
		{"no body", func(http.ResponseWriter, func()) {}, true, false},
		{"404", func(w http.ResponseWriter, _ func()) { w.WriteHeader(404) }, true, false},
		{"500", func(w http.ResponseWriter, _ func()) { w.WriteHeader(500) }, false, false},
		{"500 with DropOn5xx", func(w http.ResponseWriter, _ func()) { w.WriteHeader(103); w.WriteHeader(500) }, true, true},
		{"500 too late", func(w http.ResponseWriter, _ func()) { w.(http.Flusher).Flush(); w.WriteHeader(500) }, true, false},
		{"the client is gone", func(_ http.ResponseWriter, hangUp func()) { hangUp() }, false, true},
		{"panic", func(http.ResponseWriter, func()) { panic(http.ErrAbortHandler) }, false, true},
	} {
		synctest.Test(t, func(t *testing.T) {
			l, o := concurrencytest.New(t), DefaultAdmitOptions()
			o.DropOn5xx = tt.on5xx
			limit, err := Admit(edge.Axes{Concurrency: l.ConcurrencyLimiter}, o)
			if err != nil {
				t.Fatal(err)
			}
			defer func() {
				if panicked := recover() != nil; panicked != (tt.name == "panic") || l.Dropped() != tt.dropped || l.Stats().InUse != 0 {
					t.Errorf("%s: panic %v, dropped %v, %+v", tt.name, panicked, l.Dropped(), l.Stats())
				}
			}()
			ctx, hangUp := context.WithCancel(t.Context())
			defer hangUp()
			h := limit(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { tt.handle(w, hangUp) }))
			h.ServeHTTP(httptest.NewRecorder(), httptest.NewRequestWithContext(ctx, "GET", "/", nil))
		})
	}
}

func TestAdmitShedsLoad(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := concurrencytest.New(t)
		limit, err := Admit(edge.Axes{Concurrency: l.ConcurrencyLimiter}, DefaultAdmitOptions())
		if err != nil {
			t.Fatal(err)
		}
		get := func() *httptest.ResponseRecorder {
			w := httptest.NewRecorder()
			limit(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() })).ServeHTTP(w,
				httptest.NewRequest("GET", "/", nil))
			return w
		}
		first := make(chan int)
		go func() { first <- get().Code }()
		synctest.Wait()
		if w := get(); w.Code != 429 || w.Header().Get("Retry-After") != "1" {
			t.Errorf("at the limit: %d %v", w.Code, w.Header())
		}
		l.CutOff()
		if fenced, later := <-first, get().Code; fenced != 503 || later != 503 {
			t.Errorf("the request that was fenced got %d, and the next one %d", fenced, later)
		}
	})
}

// A handler that stops because its slot is lost must not end its body as if the body were complete.
func TestAdmitAbortsFencedStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := concurrencytest.New(t)
		limit, err := Admit(edge.Axes{Concurrency: l.ConcurrencyLimiter}, DefaultAdmitOptions())
		if err != nil {
			t.Fatal(err)
		}
		defer func() {
			if got := recover(); got != any(http.ErrAbortHandler) || l.Stats().InUse != 0 {
				t.Errorf("got the panic %v and %+v, want an aborted response and a free slot", got, l.Stats())
			}
		}()
		limit(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			w.(http.Flusher).Flush()
			l.CutOff()
			<-r.Context().Done()
		})).ServeHTTP(httptest.NewRecorder(), httptest.NewRequest("GET", "/", nil))
	})
}

func TestAdmitAppliesPrices(t *testing.T) {
	cluster := exampletest.NewCluster("version: 2\npolicies: {tokens: {limit: 100, period: 24h}}")
	defer cluster.Close()
	x := edge.Axes{Cost: cluster.NewEdge().Limiter("tokens"), Prices: bidprice.Prices{Cost: 1, Slot: 1}}
	o := DefaultAdmitOptions()
	expect := func(code int, body string) {
		t.Helper()
		limit, err := Admit(x, o)
		if err != nil {
			t.Fatal(err)
		}
		w := httptest.NewRecorder()
		limit(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {})).ServeHTTP(w, httptest.NewRequest("GET", "/", nil))
		if w.Code != code || w.Body.String() != body || w.Header().Get("Retry-After") != "" {
			t.Errorf("got %d %v %s, want %d %s", w.Code, w.Header(), w.Body, code, body)
		}
	}
	expect(200, "")
	o.Duration = func(*http.Request) time.Duration { return time.Second }
	expect(429, `{"error":"Too Many Requests","reason":"BELOW_PRICE"}`)
	o.Value = func(*http.Request) float64 { return 2 }
	expect(200, "")
}
