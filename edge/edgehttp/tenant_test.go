package edgehttp_test

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/edgehttp"
	"github.com/tkcoord/tkcoord/edge/tenant"
)

type printing struct{}

func (printing) Policy() string { return "tenants" }

func (printing) Check(_ context.Context, key string, _ int64) (edge.Decision, error) {
	fmt.Printf("%q\n", key)
	return edge.Decision{Allowed: true}, nil
}

// The middleware that verifies the token determines the tenant. A header that the client sets has
// no effect, and a request without a tenant is refused.
func ExampleByTenant() {
	o := edgehttp.DefaultOptions()
	o.Key = edgehttp.ByTenant
	o.OnError = func(*http.Request, error) { fmt.Println("refused") }
	limit, err := edgehttp.New(printing{}, o) // in a program: e.Limiter("tenants")
	if err != nil {
		panic(err)
	}
	subjects := map[string]string{"Bearer 1f3a": "gold"}
	authenticate := func(next http.Handler) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if subject, ok := subjects[r.Header.Get("Authorization")]; ok {
				r = r.WithContext(tenant.With(r.Context(), subject))
			}
			next.ServeHTTP(w, r)
		})
	}
	h := authenticate(limit(http.NotFoundHandler()))
	for _, token := range []string{"Bearer 1f3a", "Bearer guessed"} {
		r := httptest.NewRequest(http.MethodGet, "/", nil)
		r.Header.Set("Authorization", token)
		r.Header.Set("X-Tenant", "silver")
		h.ServeHTTP(httptest.NewRecorder(), r)
	}
	// Output:
	// "gold"
	// refused
}
