// Package edgehttp limits net/http handlers.
//
//	limit, err := edgehttp.New(e.Limiter("api"), edgehttp.DefaultOptions())
//	http.Handle("/", limit(handler))
package edgehttp

import (
	"context"
	"errors"
	"fmt"
	"net/http"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/clientip"
	"github.com/tkcoord/tkcoord/edge/headers"
	"github.com/tkcoord/tkcoord/edge/tenant"
)

// A Limiter decides on requests; *edge.Limiter is one.
type Limiter interface {
	Check(ctx context.Context, key string, n int64) (edge.Decision, error)
	Policy() string
}

// Options say how requests are counted and answered. Begin with DefaultOptions.
type Options struct {
	// Key returns the key of a request, see ByClientIP and, for policies whose keys are tenants,
	// ByTenant.
	Key func(*http.Request) string
	// Cost returns the cost of a request; below 1 counts as 1.
	Cost func(*http.Request) int64
	// Emit sets the headers of Style on responses, and Retry-After on denials.
	Emit  bool
	Style headers.Style
	// PolicyName is the name of the policy in the headers; "" is its own name.
	PolicyName string
	// OnLimited is called for each denial, and OnError for each request that could
	// not be decided. Both may be nil.
	OnLimited func(*http.Request, edge.Decision)
	OnError   func(*http.Request, error)
	// Limited answers a denied request, after the headers were set. Unavailable
	// answers one that could not be decided and is not admitted. The defaults send
	// 429 and 503 with a line of JSON.
	Limited, Unavailable func(http.ResponseWriter, *http.Request, edge.Decision)
}

// DefaultOptions limits each client address, with a cost of 1 per request, and
// sends headers in the style headers.Draft.
func DefaultOptions() Options {
	return Options{
		Key: ByClientIP(clientip.Default()), Cost: func(*http.Request) int64 { return 1 },
		Emit: true, Style: headers.Draft,
		Limited: tooMany, Unavailable: unavailable,
	}
}

// ByClientIP returns a Key that is the address of the client, by a rule.
func ByClientIP(rule clientip.Rule) func(*http.Request) string {
	return func(r *http.Request) string { return rule.Key(r.RemoteAddr, r.Header.Values("X-Forwarded-For")) }
}

// ByTenant is a Key for fairEscrow policies: the tenant that tenant.With gave the request,
// where it was authenticated.
func ByTenant(r *http.Request) string { return tenant.Of(r.Context()) }

// Validate reports everything that is missing or out of range.
func (o *Options) Validate() error {
	var errs []error
	for _, f := range []struct {
		name    string
		missing bool
	}{
		{"Key", o.Key == nil}, {"Cost", o.Cost == nil}, {"Limited", o.Limited == nil}, {"Unavailable", o.Unavailable == nil},
	} {
		if f.missing {
			errs = append(errs, fmt.Errorf("%s: missing", f.name))
		}
	}
	if err := o.Style.Validate(); err != nil {
		errs = append(errs, fmt.Errorf("Style: %w", err))
	}
	return errors.Join(errs...)
}

// New returns middleware that limits requests. A request that could not be
// decided is admitted if the edge's fail policy says so, and otherwise answered
// by Unavailable. The fail policy does not apply to a request whose context ends
// before the decision.
func New(l Limiter, o Options) (func(http.Handler) http.Handler, error) {
	if err := o.Validate(); err != nil {
		return nil, fmt.Errorf("limit requests: %w", err)
	}
	if o.PolicyName == "" {
		o.PolicyName = l.Policy()
	}
	return func(next http.Handler) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			d, err := l.Check(r.Context(), o.Key(r), o.Cost(r))
			if o.applyDecision(w, r, d, err) {
				next.ServeHTTP(w, r)
			}
		})
	}, nil
}

// applyDecision reports whether a request is admitted. If not, it answers it.
func (o *Options) applyDecision(w http.ResponseWriter, r *http.Request, d edge.Decision, err error) (pass bool) {
	if err != nil {
		if o.OnError != nil {
			o.OnError(r, err)
		}
		if !d.Allowed {
			o.Unavailable(w, r, d)
		}
		return d.Allowed
	}
	if o.Emit {
		for _, f := range o.Style.Of(d, o.PolicyName) {
			w.Header().Set(f.Name, f.Value)
		}
	}
	if d.Allowed {
		return true
	}
	if o.OnLimited != nil {
		o.OnLimited(r, d)
	}
	o.Limited(w, r, d)
	return false
}

func tooMany(w http.ResponseWriter, _ *http.Request, d edge.Decision) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(http.StatusTooManyRequests)
	_, _ = fmt.Fprintf(w, `{"error":"Too Many Requests","retryAfterMs":%d}`, headers.RetryAfterMillis(d)) // the client may be gone
}

func unavailable(w http.ResponseWriter, _ *http.Request, _ edge.Decision) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(http.StatusServiceUnavailable)
	_, _ = fmt.Fprint(w, `{"error":"rate limiter unavailable"}`) // the client may be gone
}
