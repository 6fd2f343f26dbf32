package unittest

import (
	"net/http"
	"net/http/httptest"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/server/servertest"
)

const policies = `
version: 2
policies:
  login: {limit: 3, period: 1m}
`

// loginHandler is the code under test.
func loginHandler(limiter *edge.Limiter) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if !limiter.Allow(r.Context(), r.FormValue("user"), 1) {
			http.Error(w, "too many attempts", http.StatusTooManyRequests)
		}
	}
}

func TestLoginIsLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster := servertest.NewCluster(t, policies)
		handler := loginHandler(cluster.NewEdge().Limiter("login"))
		wantStatus := func(want int) {
			t.Helper()
			w := httptest.NewRecorder()
			handler(w, httptest.NewRequest("POST", "/login?user=alice", nil))
			if w.Code != want {
				t.Fatalf("got status %d, want %d", w.Code, want)
			}
		}

		for range 3 {
			wantStatus(http.StatusOK)
		}
		wantStatus(http.StatusTooManyRequests)

		time.Sleep(time.Minute) // Virtual time moves to the next window.
		wantStatus(http.StatusOK)
	})
}
